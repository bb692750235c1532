# A partition with three replicas keeps its quorum with one node down, but not with two.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "magpie.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpie.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "magpie.selector" . | nindent 6 }}
