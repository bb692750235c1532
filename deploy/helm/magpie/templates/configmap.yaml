{{- with $ := include "magpiemq.context" . | fromJson }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
data:
  magpie.toml: | {{- include "magpiemq.config" . | nindent 4 }}
{{- end }}
