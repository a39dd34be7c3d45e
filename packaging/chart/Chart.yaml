apiVersion: v2
name: quorate
description: A distributed key-value store with per-request consistency levels
type: application
# `packaging/build chart` sets both to the version of the binary.
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.25.0-0"
