# The number of nodes. Three tolerate one failure, and five tolerate two. Before scaling down, drain the
# highest-numbered nodes; see docs/guide/install.md.
replicas: 3

image:
  # The repository that serves the image built by `packaging/build image`.
  repository: quorate
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The name of a secret with ca.crt, and either node.crt and node.key from `quorate cert`, or tls.crt and
# tls.key from cert-manager.
certificates: quorate-certs
certManager:
  # If set, cert-manager creates and renews that secret. The issuer must provide ca.crt, as a CA issuer
  # does. Example: {name: quorate-ca, kind: Issuer}
  issuerRef: {}
# Disables TLS and authentication. Anyone who can reach a pod can read and write all data.
insecure: false

storage:
  size: 10Gi
  # Defaults to the cluster's default storage class.
  className: ""

resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 1Gi

# Extra flags for `quorate server`, such as --audit=admin or --etcd-listen=0.0.0.0:2379.
options: []
# The log filter, such as `info,quorate_raft=debug`.
log: ""

# The listen address. Use `[::]` for IPv6-only pods.
listen: 0.0.0.0

# Seconds that a restarted node must be ready before the next one is restarted.
minReadySeconds: 15

nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# ServiceMonitor for the Prometheus operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
  # A secret with ca.crt, tls.crt and tls.key: the client certificate for Prometheus, created with `quorate
  # cert create-client`.
  certificates: quorate-prometheus
