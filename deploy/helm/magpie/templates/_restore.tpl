{{/* The claim of the first node, which a restore fills. */}}
{{- define "magpiemq.firstClaim" -}}
{{ .Values.storage.claimPrefix }}-{{ .Name }}-0
{{- end }}

{{/* The spec of the Job. It has the storage access of the backup job, and the placement and resources of a node, whose volume it creates. */}}
{{- define "magpiemq.restoreJob" -}}
{{- $restore := .Values.restore }}
{{- $backup := .Values.backup }}
{{- $args := list "restore" }}
{{- $mounts := list (dict "name" "data" "mountPath" "/var/lib/magpie") }}
{{- $volumes := list (dict "name" "data" "persistentVolumeClaim" (dict "claimName" (include "magpiemq.firstClaim" .))) }}
{{- if $restore.useBackup }}
  {{- $source := $restore.source | default $backup.s3.url | default "/backups" }}
  {{- $args = append $args $source }}
  {{- if regexMatch "^/backups(/|$)" $source }}
    {{- $mounts = append $mounts (dict "name" "backups" "mountPath" "/backups" "readOnly" true) }}
    {{- $volumes = append $volumes (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" (include "magpiemq.backupClaim" .))) }}
  {{- end }}
{{- end }}
{{- range $number, $claim := $restore.fromClaims }}
  {{- $volume := printf "source-%d" $number }}
  {{- $args = concat $args (list "--from-data-dir" (printf "/sources/%s" $claim)) }}
  {{- $mounts = append $mounts (dict "name" $volume "mountPath" (printf "/sources/%s" $claim) "readOnly" true) }}
  {{- $volumes = append $volumes (dict "name" $volume "persistentVolumeClaim" (dict "claimName" $claim)) }}
{{- end }}
{{- $args = concat $args (list "--data-dir" "/var/lib/magpie") }}
{{- if $restore.fromClaims }}
  {{- $args = append $args "--yes" }}
{{- end }}
{{- range $flag, $value := pick $restore "at" "cluster" }}
  {{- if $value }}
    {{- $args = concat $args (list (printf "--%s" $flag) $value) }}
  {{- end }}
{{- end }}
{{- with $restore.identity.secretName }}
  {{- $args = concat $args (list "--identity" (printf "/etc/magpie/identity/%s" $restore.identity.key)) }}
  {{- $mounts = append $mounts (dict "name" "identity" "mountPath" "/etc/magpie/identity" "readOnly" true) }}
  {{- $volumes = append $volumes (dict "name" "identity" "secret" (dict "secretName" .)) }}
{{- end -}}
# The operator must read why a restore has failed. It has no deadline, and stays with its log, which has the new cluster id.
backoffLimit: 0
template:
  metadata:
    labels: {{- merge (dict "app.kubernetes.io/name" (printf "%s-restore" .Name)) $backup.podLabels | toYaml | nindent 6 }}
    {{- with $backup.podAnnotations }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    {{- include "magpiemq.pod" . | nindent 4 }}
    restartPolicy: Never
    {{- with include "magpiemq.backupAccount" . }}
    serviceAccountName: {{ quote . }}
    {{- end }}
    {{- with .Values.priorityClassName }}
    priorityClassName: {{ quote . }}
    {{- end }}
    {{- with .Values.nodeSelector }}
    nodeSelector: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with .Values.tolerations }}
    tolerations: {{- toYaml . | nindent 6 }}
    {{- end }}
    containers:
      - name: restore
        {{- include "magpiemq.container" . | nindent 8 }}
        args: {{- concat $args $restore.extraArgs | toYaml | nindent 10 }}
        {{- with include "magpiemq.storageEnv" . }}
        env: {{- trim . | nindent 10 }}
        {{- end }}
        {{- with $backup.s3.existingSecret }}
        envFrom:
          - secretRef:
              name: {{ quote . }}
        {{- end }}
        resources: {{- toYaml .Values.resources | nindent 10 }}
        volumeMounts: {{- concat $mounts $backup.extraVolumeMounts | toYaml | nindent 10 }}
    volumes: {{- concat $volumes $backup.extraVolumes | toYaml | nindent 6 }}
{{- end }}
