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
{{- if (.Values.metricsPort).enabled -}}
port: metrics
{{- else -}}
port: http
{{- if not .Values.insecure }}
scheme: HTTPS
{{- end }}
{{- end }}
{{- end }}

{{/* The port of an --etcd-listen in `options`, if there is one. */}}
{{- define "quorate.etcdOption" -}}
{{ join " " .Values.options | regexFind "--etcd-listen[= ][^ ]+" | regexFind "[0-9]+$" }}
{{- end }}

{{/* The container's etcd port, or nothing. */}}
{{- define "quorate.etcdPort" -}}
{{ or (include "quorate.etcdOption" .) (and (.Values.etcd).enabled 2379) "" }}
{{- end }}

{{/* The ports that both Services have. */}}
{{- define "quorate.clientPorts" -}}
- name: grpc
  port: 7450
  targetPort: grpc
- name: http
  port: 7451
  targetPort: http
{{- with include "quorate.etcdPort" . }}
- name: etcd
  port: {{ . }}
  targetPort: etcd
{{- end }}
{{- end }}

{{/* The host names under which clients reach the HTTP port, separated by commas. */}}
{{- define "quorate.httpHosts" -}}
{{- $name := .Release.Name }}
{{- $hosts := (.Values.http).allowedHosts | default list }}
{{- range $host := list $name (print $name "-client") (print "$(POD_NAME)." $name) }}
{{- range list "" ".$(POD_NAMESPACE)" ".$(POD_NAMESPACE).svc" ".$(POD_NAMESPACE).svc.cluster.local" }}
{{- $hosts = append $hosts (print $host .) }}
{{- end }}
{{- end }}
{{- join "," $hosts }}
{{- end }}
