{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      # Through both Services, each node would be scraped twice.
      app.kubernetes.io/component: nodes
  endpoints:
    - port: {{ if (.Values.metricsPort).enabled }}metrics{{ else }}http{{ end }}
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if not (or .Values.insecure (.Values.metricsPort).enabled) }}
      scheme: https
      tlsConfig:
        # Prometheus scrapes pods by IP address. Every node's certificate is valid for this name.
        serverName: {{ .Release.Name }}-0.{{ .Release.Name }}.{{ .Release.Namespace }}.svc
        ca:
          secret:
            name: {{ .Values.serviceMonitor.certificates }}
            key: ca.crt
        cert:
          secret:
            name: {{ .Values.serviceMonitor.certificates }}
            key: tls.crt
        keySecret:
          name: {{ .Values.serviceMonitor.certificates }}
          key: tls.key
      {{- end }}
{{- end }}
