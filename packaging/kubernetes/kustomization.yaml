# kubectl apply -k packaging/kubernetes
resources:
  - quorate.yaml
images:
  # Set the repository and tag of the image built by `packaging/build image`.
  - name: quorate
    newName: quorate
    newTag: 0.7.0
