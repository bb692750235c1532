{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
{{- $backup := .Values.backup }}
{{- $account := include "magpiemq.backupAccount" . }}
{{- if $backup.enabled }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.backupLabels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  {{- if not .Values.replicas }}
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 4
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template:
        metadata:
          # The network policy admits these pods to the API.
          {{- $labels := dict "app.kubernetes.io/name" (printf "%s-backup" $name) "magpiemq/api-client" "true" }}
          labels: {{- merge $labels $backup.podLabels | toYaml | nindent 12 }}
          {{- with $backup.podAnnotations }}
          annotations: {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "magpiemq.pod" . | nindent 10 }}
          restartPolicy: Never
          {{- with $account }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- with $backup.nodeSelector }}
          nodeSelector: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $backup.tolerations }}
          tolerations: {{- toYaml . | nindent 12 }}
          {{- end }}
          containers:
            - name: backup
              {{- include "magpiemq.container" . | nindent 14 }}
              args:
                - ctl
                - --http
                - {{ $name }}-http:9883
                - backup
                - {{ $backup.s3.url | default "/backups" | quote }}
                {{- if $backup.incremental }}
                - --incremental
                - --full-every
                - {{ quote $backup.fullEvery }}
                {{- end }}
                {{- with $backup.keep }}
                - --keep
                - {{ int . | quote }}
                {{- end }}
                {{- range $backup.encryptTo }}
                - --encrypt-to
                - {{ quote . }}
                {{- end }}
                {{- if not $backup.history }}
                - --no-history
                {{- end }}
                {{- if $backup.perPartition }}
                - --per-partition
                {{- end }}
              env:
                - name: MAGPIE_API_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: {{ include "magpiemq.backupSecret" . | quote }}
                      key: {{ quote $backup.apiKey.key }}
                {{- with include "magpiemq.storageEnv" . }}
                {{- trim . | nindent 16 }}
                {{- end }}
              {{- with $backup.s3.existingSecret }}
              envFrom:
                - secretRef:
                    name: {{ quote . }}
              {{- end }}
              resources: {{- toYaml $backup.resources | nindent 16 }}
          {{- $mounts := $backup.extraVolumeMounts }}
          {{- $volumes := $backup.extraVolumes }}
          {{- if not $backup.s3.url }}
          {{- $claim := dict "claimName" (include "magpiemq.backupClaim" .) }}
          {{- $mounts = prepend $mounts (dict "name" "backups" "mountPath" "/backups") }}
          {{- $volumes = prepend $volumes (dict "name" "backups" "persistentVolumeClaim" $claim) }}
          {{- end }}
              {{- with $mounts }}
              volumeMounts: {{- toYaml . | nindent 16 }}
              {{- end }}
          {{- with $volumes }}
          volumes: {{- toYaml . | nindent 12 }}
          {{- end }}
{{- if not (or $backup.s3.url $backup.claim.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.backupLabels" . | nindent 4 }}
  # Backups survive the release, and a change of their destination.
  annotations: {{- include "magpiemq.keep" . | nindent 4 }}
spec:
  accessModes:
    - ReadWriteOnce
  {{- with $backup.claim.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ quote $backup.claim.size }}
{{- end }}
{{- end }}
{{- if and $backup.serviceAccount.create (or $backup.enabled .Values.restore.enabled .Values.restore.history) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.backupLabels" . | nindent 4 }}
  {{- with $backup.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
