{{- /* The file is a link to deploy/monitoring/alerts.yml. Git without symlinks checks it out as a file with that path in it. */}}
{{- $file := .Files.Get "files/alerts.yml" }}
{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ quote $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- merge (dict) .labels (include "magpiemq.labels" $ | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "magpiemq.selector" $ | nindent 6 }}
      app.kubernetes.io/component: http
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .interval }}
      relabelings:
        # The alerts and the dashboard identify a cluster by its job, and a node by its instance. A pod's address changes at each restart.
        - action: replace
          targetLabel: job
          replacement: {{ $.Release.Namespace }}/{{ $name }}
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_pod_name]
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- merge (dict) .labels (include "magpiemq.labels" $ | fromYaml) | toYaml | nindent 4 }}
{{- $limit := .backupMaxAgeSeconds | int }}
{{- if and (not $limit) $.Values.backup.enabled }}
  {{- /* The metric has the time at which a backup began, so this allows two hours for it to finish. */}}
  {{- with include "magpiemq.longestGap" $.Values.backup.schedule }}{{ $limit = add . 7200 }}{{ end }}
{{- end }}
{{- $groups := list }}
{{- if $.Values.monitoring.serviceMonitor.enabled }}
  {{- $job := dict "job" (printf "%s/%s" $.Release.Namespace $name) }}
  {{- $rules := list (dict "record" "job:magpie:expected" "expr" "vector(1)" "labels" $job) }}
  {{- if $limit }}
    {{- $rules = append $rules (dict "record" "job:magpie:backup_max_age_seconds" "expr" (printf "vector(%d)" $limit) "labels" $job) }}
  {{- end }}
  {{- $groups = list (dict "name" "magpie-cluster" "rules" $rules) }}
{{- else if $limit }}
  {{- /* The name of this cluster's job is unknown, so its limit becomes the default. */}}
  {{- $file = replace "26 * 3600" (toString $limit) $file }}
{{- end }}
{{- if .alerts }}
  {{- $groups = concat $groups (required "replace the chart's files/alerts.yml with deploy/monitoring/alerts.yml" (fromYaml $file).groups) }}
{{- end }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- end }}
{{- end }}
