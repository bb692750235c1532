{{- $name := include "magpie.name" . }}
{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- $account := $backup.serviceAccount.name | default ($backup.serviceAccount.create | ternary (printf "%s-backup" $name) "") -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpie.backupLabels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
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
          {{- include "magpie.pod" . | nindent 10 }}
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
              {{- include "magpie.container" . | nindent 14 }}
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
                - --keep
                - {{ int $backup.keep | quote }}
                {{- range $backup.encryptTo }}
                - --encrypt-to
                - {{ quote . }}
                {{- end }}
                {{- if not $backup.history }}
                - --no-history
                {{- end }}
              env:
                - name: MAGPIE_API_TOKEN
                  valueFrom:
                    secretKeyRef:
                      name: {{ include "magpie.backupSecret" . | quote }}
                      key: {{ quote $backup.apiKey.key }}
                {{- with $backup.s3.region }}
                - name: AWS_REGION
                  value: {{ quote . }}
                {{- end }}
                {{- with $backup.s3.endpoint }}
                - name: AWS_ENDPOINT_URL
                  value: {{ quote . }}
                {{- end }}
                {{- if $backup.s3.allowHttp }}
                - name: AWS_ALLOW_HTTP
                  value: "true"
                {{- end }}
                {{- with $backup.extraEnv }}
                {{- toYaml . | nindent 16 }}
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
          {{- $claim := dict "claimName" ($backup.claim.existingClaim | default (printf "%s-backups" $name)) }}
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
  labels: {{- include "magpie.backupLabels" . | nindent 4 }}
  annotations:
    # Backups survive the release, and a change of their destination.
    helm.sh/resource-policy: keep
spec:
  accessModes:
    - ReadWriteOnce
  {{- with $backup.claim.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.claim.size }}
{{- end }}
{{- if $backup.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpie.backupLabels" . | nindent 4 }}
  {{- with $backup.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
