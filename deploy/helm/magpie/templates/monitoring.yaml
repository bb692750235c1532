{{- $name := include "magpie.name" . }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- merge (dict) .labels (include "magpie.labels" $ | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "magpie.selector" $ | nindent 6 }}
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
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- merge (dict) .labels (include "magpie.labels" $ | fromYaml) | toYaml | nindent 4 }}
{{- /* The file is a link to deploy/monitoring/alerts.yml. Git without symlinks checks it out as a file with that path in it. */}}
{{- $alerts := $.Files.Get "files/alerts.yml" | fromYaml }}
spec:
  groups: {{- required "replace the chart's files/alerts.yml with deploy/monitoring/alerts.yml" $alerts.groups | toYaml | nindent 4 }}
{{- end }}
{{- end }}
