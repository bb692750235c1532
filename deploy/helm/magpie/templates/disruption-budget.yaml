{{- with $ := include "magpiemq.context" . | fromJson }}
# A partition with three replicas keeps its quorum with one node down, but not with two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote .Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "magpiemq.selector" . | nindent 6 }}
{{- end }}
