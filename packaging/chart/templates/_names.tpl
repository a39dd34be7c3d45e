{{/* Selector labels. Never change them: a StatefulSet's selector is immutable. */}}
{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "quorate.labels" -}}
{{ include "quorate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- define "quorate.probe" -}}
port: http
{{- if not .Values.insecure }}
scheme: HTTPS
{{- end }}
{{- end }}
