{{- with $ := include "magpiemq.context" . | fromJson }}
{{- if or .Values.restore.enabled .Values.restore.history }}
{{- $job := include "magpiemq.restoreJob" . }}
{{- if and .Values.restore.checkVolumes (include "magpiemq.canLookUp" .) }}
  {{- include "magpiemq.restore.checkVolumes" (list . $job) }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other values make another one.
  name: {{ .Name }}-restore-{{ sha256sum $job | trunc 8 }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: {{ .Name }}-restore
    {{- include "magpiemq.releaseLabels" . | nindent 4 }}
spec: {{- $job | nindent 2 }}
{{- $claim := include "magpiemq.firstClaim" . }}
{{- /* A StatefulSet without pods creates no claim. Helm would refuse to adopt one that exists. */}}
{{- if and .Values.restore.enabled (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim)) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.selector" . | nindent 4 }}
  annotations: {{- include "magpiemq.keep" . | nindent 4 }}
spec: {{- include "magpiemq.nodeClaim" . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
