{{- /*
Runs `magpie check-config` with the new image and settings, before an upgrade changes any pod. A rollout does not confine a pod that cannot
start: Kubernetes 1.37 also replaces every old pod that is not Ready, so one restart would cost the quorum.

A certificate that this upgrade orders from cert-manager does not exist yet. The check would fail without it, and is left out.
*/}}
{{- if .Release.IsUpgrade }}
{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := printf "%s-check" .Name }}
{{- $canCheck := .Values.replicas }}
{{- range $value, $template := dict "tls" "magpiemq.tlsSecret" "clusterTls" "magpiemq.clusterTlsSecret" }}
  {{- if (get $.Values $value).certManager.issuerRef }}
    {{- $canCheck = and $canCheck (lookup "v1" "Secret" $.Release.Namespace (include $template $)) }}
  {{- end }}
{{- end }}
{{- if $canCheck }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: {{ $name }}
    {{- include "magpiemq.releaseLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    # It precedes the hook that replaces stuck pods.
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # With a wrong image or a missing Secret, the pod never starts. Helm itself gives up after five minutes.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- merge (dict "app.kubernetes.io/name" $name) .Values.backup.podLabels | toYaml | nindent 8 }}
      annotations: {{- merge (dict "magpiemq/config" (printf "%s\n" (include "magpiemq.config" .))) .Values.backup.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "magpiemq.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: check
          {{- include "magpiemq.container" . | nindent 10 }}
          args: [check-config]
          env: {{- include "magpiemq.nodeEnv" . | nindent 12 }}
          resources: {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts: {{- include "magpiemq.nodeMounts" . | nindent 12 }}
      volumes:
        - name: {{ .Values.storage.claimPrefix }}
          emptyDir: {}
        {{- include "magpiemq.nodeVolumes" . | nindent 8 }}
{{- end }}
{{- end }}
{{- end }}
