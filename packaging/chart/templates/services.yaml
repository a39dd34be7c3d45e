# Headless service that gives each node a DNS name. It includes nodes that are not ready, because nodes
# must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    {{- include "quorate.clientPorts" . | nindent 4 }}
    {{- if (.Values.metricsPort).enabled }}
    - name: metrics
      port: 7452
      targetPort: metrics
    {{- end }}
---
# A single address for clients, load-balanced over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    {{- include "quorate.clientPorts" . | nindent 4 }}
