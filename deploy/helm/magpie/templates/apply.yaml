{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $apply := .Values.apply }}
{{- $name := printf "%s-apply" .Name }}
{{- if and $apply.file .Values.replicas }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
data:
  cluster.toml: {{ toJson $apply.file }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: {{ $name }}
    {{- include "magpiemq.releaseLabels" . | nindent 4 }}
  # As a hook, it runs again after a Secret has changed, and a bad file fails the release.
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # The command itself retries whatever may succeed later.
  backoffLimit: 0
  # Helm leaves hooks behind when it uninstalls a release.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- $labels := dict "app.kubernetes.io/name" $name "magpiemq/api-client" "true" }}
      labels: {{- merge $labels .Values.backup.podLabels | toYaml | nindent 8 }}
      {{- with .Values.backup.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "magpiemq.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- with .Values.backup.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.backup.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: apply
          {{- include "magpiemq.container" . | nindent 10 }}
          args:
            - ctl
            - --http
            - {{ .Name }}-http:9883
            - apply
            - /etc/magpie/apply/cluster.toml
            - --wait
            - 15m
            {{- if $apply.prune }}
            - --prune
            {{- end }}
            {{- if $apply.confirm }}
            - --yes
            {{- end }}
          env:
            - name: MAGPIE_API_TOKEN
              valueFrom:
                secretKeyRef:
                  name: {{ include "magpiemq.secret" . | quote }}
                  key: {{ quote .Values.secret.apiTokenKey }}
            - name: API_KEYS_BACKUP_KEY
              valueFrom:
                secretKeyRef:
                  name: {{ include "magpiemq.backupSecret" . | quote }}
                  key: {{ quote .Values.backup.apiKey.key }}
                  optional: true
          {{- with $apply.secretName }}
          envFrom:
            - secretRef:
                name: {{ quote . }}
          {{- end }}
          resources: {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts:
            - name: file
              mountPath: /etc/magpie/apply
      volumes:
        - name: file
          configMap:
            name: {{ $name }}
{{- end }}
{{- end }}
