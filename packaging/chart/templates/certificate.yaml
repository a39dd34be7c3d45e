{{- if and .Values.certManager (not .Values.insecure) }}
{{- with .Values.certManager.issuerRef }}
# One certificate for all nodes. They reload it when cert-manager renews it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}
  labels:
    {{- include "quorate.labels" $ | nindent 4 }}
spec:
  secretName: {{ $.Values.certificates }}
  issuerRef:
    {{- toYaml . | nindent 4 }}
  subject:
    # Marks the holder as a node.
    organizations: [quorate-node]
  dnsNames:
    - "*.{{ $.Release.Name }}.{{ $.Release.Namespace }}.svc"
    - {{ $.Release.Name }}-client.{{ $.Release.Namespace }}.svc
    - localhost
  ipAddresses: [127.0.0.1]
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
{{- end }}
{{- end }}
