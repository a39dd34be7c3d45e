apiVersion: v2
name: quorate
description: A distributed key-value store in which every request picks its own consistency
type: application
# Both are those of the program, which `packaging/build chart` writes here.
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.25.0-0"
