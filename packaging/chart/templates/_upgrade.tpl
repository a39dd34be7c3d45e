{{- /* Templates that read the live cluster. `helm template` sees none, and renders the values as they are. */ -}}

{{- /*
The number of pods. An autoscaler may have changed it, so an upgrade keeps the live number unless `replicas`
changes. The previous value of `replicas` is the number of peers in the live pod template.
*/ -}}
{{- define "quorate.replicas" -}}
{{- $wanted := int .Values.replicas -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name -}}
  {{- $previous := 0 -}}
  {{- range .spec.template.spec.containers -}}
    {{- range .args -}}
      {{- if and (hasPrefix "--peer=" .) (contains "$(POD_NAMESPACE)" .) -}}
        {{- $previous = add1 $previous -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
  {{- if eq $wanted (int $previous) -}}
    {{- $wanted = .spec.replicas -}}
  {{- else if gt $wanted (int $previous) -}}
    {{- $wanted = max $wanted .spec.replicas -}}
  {{- end -}}
{{- end -}}
{{- $wanted -}}
{{- end -}}

{{- /*
Fails if a rollout would stop a ready pod while another is down. The controller replaces pods from the highest
number down, and waits only for those that it has passed.
*/ -}}
{{- define "quorate.requireReadyPods" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name -}}
{{- if and $live (not .Values.upgradeWithUnreadyPods) -}}
  {{- $unready := "" -}}
  {{- range $number := until (int (min $live.spec.replicas (include "quorate.replicas" .))) -}}
    {{- $name := printf "%s-%d" $.Release.Name $number -}}
    {{- $isReady := false -}}
    {{- range ((lookup "v1" "Pod" $.Release.Namespace $name).status).conditions -}}
      {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $unready = $name -}}
    {{- else if $unready -}}
      {{- fail (printf "pod %s is not ready, and the upgrade would also stop %s, which can cost the cluster its majority. Repair %s first, or add --set upgradeWithUnreadyPods=true" $unready $name $unready) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
