# kubectl apply -k packaging/kubernetes
resources:
  - quorate.yaml
images:
  # Where your machines get the image that `packaging/build image` has made, and its version.
  - name: quorate
    newName: quorate
    newTag: 0.3.0
