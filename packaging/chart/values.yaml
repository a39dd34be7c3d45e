# The number of nodes. A keyspace has three replicas by default, and tolerates one failure at a time however
# many nodes there are. Tolerating two needs five nodes and `quorate keyspace alter NAME --replication 5`.
# Before scaling down, drain the highest-numbered nodes; see docs/guide/install.md.
# An upgrade that leaves this value unchanged keeps the number of pods that an autoscaler has set.
replicas: 3
# Allows an upgrade that stops a pod while another is not ready, which can cost the cluster its majority.
upgradeWithUnreadyPods: false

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

# The name of a secret whose entry `keys` is the file for --secret-keys. Nodes reload it when it changes.
secretKeys: ""

# The replicas of a range are spread over zones. A node takes its zone from its pod's label
# topology.kubernetes.io/zone, which Kubernetes sets since version 1.35.
zones:
  # For older versions: an image with sh and kubectl. An init container then reads the label of the pod's host,
  # with a ClusterRole that may get nodes.
  lookupImage: ""
  # Leaves a pod pending rather than unbalancing the zones. All hosts must then have a zone.
  required: false

# Port 7451: the HTTP API, which reads and writes all keys, and the console.
http:
  # With `insecure`: host names other than those of the Services, such as that of an Ingress.
  allowedHosts: []
  # Web sites whose pages may evaluate flags and read keys, such as https://app.example.
  allowedOrigins: []

# Port 2379: etcd's API, for the keyspace that `quorate keyspace create etcd --api etcd` creates.
etcd:
  enabled: true

# Port 7452: only metrics and health checks, without TLS or authentication. The probes and the ServiceMonitor
# then use it, so Prometheus needs no certificate.
metricsPort:
  enabled: false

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

# Extra flags for `quorate server`, such as --audit=admin.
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
