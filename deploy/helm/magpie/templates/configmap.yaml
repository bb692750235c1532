apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "magpie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpie.labels" . | nindent 4 }}
data:
  magpie.toml: | {{- include "magpie.config" . | nindent 4 }}
