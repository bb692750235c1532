{{/* The claim of the first node, which a restore fills. */}}
{{- define "magpiemq.firstClaim" -}}
{{ .Values.storage.claimPrefix }}-{{ .Name }}-0
{{- end }}

{{/*
The spec of the Job. It has the storage access of the backup job. For `restore`, it has the placement and resources of a node, whose volume it
creates. For `restore.history`, it is a client of the API, like the backup job.
*/}}
{{- define "magpiemq.restoreJob" -}}
{{- $restore := .Values.restore }}
{{- $backup := .Values.backup }}
{{- $like := ternary $backup .Values $restore.history }}
{{- $labels := dict "app.kubernetes.io/name" (printf "%s-restore" .Name) }}
{{- $args := list "restore" }}
{{- $mounts := list (dict "name" "data" "mountPath" "/var/lib/magpie") }}
{{- $volumes := list (dict "name" "data" "persistentVolumeClaim" (dict "claimName" (include "magpiemq.firstClaim" .))) }}
{{- if $restore.history }}
  {{- $_ := set $labels "magpiemq/api-client" "true" }}
  {{- $args = list "ctl" "--http" (printf "%s-http:9883" .Name) "restore-history" }}
  {{- $mounts = list }}
  {{- $volumes = list }}
{{- end }}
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
{{- if $restore.history }}
  {{- $args = concat $args (list "--nodes" (toString (int .Values.replicas))) }}
{{- else }}
  {{- $args = concat $args (list "--data-dir" "/var/lib/magpie") }}
  {{- if $restore.fromClaims }}
    {{- $args = append $args "--yes" }}
  {{- end }}
  {{- if $restore.stateOnly }}
    {{- $args = append $args "--state-only" }}
  {{- end }}
  {{- range $flag, $value := pick $restore "at" "cluster" }}
    {{- if $value }}
      {{- $args = concat $args (list (printf "--%s" $flag) $value) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- with $restore.identity.secretName }}
  {{- $args = concat $args (list "--identity" (printf "/etc/magpie/identity/%s" $restore.identity.key)) }}
  {{- $mounts = append $mounts (dict "name" "identity" "mountPath" "/etc/magpie/identity" "readOnly" true) }}
  {{- $volumes = append $volumes (dict "name" "identity" "secret" (dict "secretName" .)) }}
{{- end -}}
# The operator must read why a restore has failed. It has no deadline, and stays with its log, which has the new cluster id.
# The fill of history resumes, so it is retried while the nodes start.
backoffLimit: {{ ternary 10 0 $restore.history }}
template:
  metadata:
    labels: {{- merge $labels $backup.podLabels | toYaml | nindent 6 }}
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
    {{- with $like.nodeSelector }}
    nodeSelector: {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- with $like.tolerations }}
    tolerations: {{- toYaml . | nindent 6 }}
    {{- end }}
    containers:
      - name: restore
        {{- include "magpiemq.container" . | nindent 8 }}
        args: {{- concat $args (ternary (list) $restore.extraArgs $restore.history) | toYaml | nindent 10 }}
        {{- if or $restore.history (include "magpiemq.storageEnv" .) }}
        env:
          {{- if $restore.history }}
          - name: MAGPIE_API_TOKEN
            valueFrom:
              secretKeyRef:
                name: {{ include "magpiemq.secret" . | quote }}
                key: {{ quote .Values.secret.apiTokenKey }}
          {{- end }}
          {{- with include "magpiemq.storageEnv" . }}
          {{- trim . | nindent 10 }}
          {{- end }}
        {{- end }}
        {{- with $backup.s3.existingSecret }}
        envFrom:
          - secretRef:
              name: {{ quote . }}
        {{- end }}
        resources: {{- ternary (toYaml $backup.resources) (include "magpiemq.nodeResources" .) $restore.history | nindent 10 }}
        volumeMounts: {{- concat $mounts $backup.extraVolumeMounts | toYaml | nindent 10 }}
    volumes: {{- concat $volumes $backup.extraVolumes | toYaml | nindent 6 }}
{{- end }}

{{/*
Takes (list CONTEXT JOB). Fails if the Job would stay Pending, because a claim is missing, or because no host can mount all its claims.
Helm prints this template's name if it may not read the volumes, so the name is that of the value that skips the check.
*/}}
{{- define "magpiemq.restore.checkVolumes" -}}
{{- $context := first . }}
{{- $remedies := dict "data" "set another storage.claimPrefix" "backups" "set restore.useBackup to false, or restore.source to a copy in S3" }}
{{- $claims := list }}
{{- range (last . | fromYaml).template.spec.volumes }}
  {{- $name := dig "persistentVolumeClaim" "claimName" "" . }}
  {{- if $name }}
    {{- $claim := lookup "v1" "PersistentVolumeClaim" $context.Release.Namespace $name }}
    {{- $isSurvivor := has $name $context.Values.restore.fromClaims }}
    {{- if and $isSurvivor (not $claim) }}
      {{- fail (printf "restore.fromClaims names %s, but the namespace %s has no such claim" $name $context.Release.Namespace) }}
    {{- end }}
    {{- $remedy := get $remedies .name | default ($isSurvivor | ternary "remove it from restore.fromClaims" "remove it from backup.extraVolumes") }}
    {{- with dig "spec" "volumeName" "" $claim }}
      {{- $claims = append $claims (dict "name" $name "volume" . "remedy" $remedy) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $earlier := list }}
{{- range $claim := gt (len $claims) 1 | ternary $claims list }}
  {{- $terms := lookup "v1" "PersistentVolume" "" $claim.volume | dig "spec" "nodeAffinity" "required" "nodeSelectorTerms" list }}
  {{- /* Several terms are alternatives, which only the scheduler can judge. */}}
  {{- range $rule := eq (len $terms) 1 | ternary (first $terms) dict | dig "matchExpressions" list }}
    {{- if eq $rule.operator "In" }}
      {{- range $earlier }}
        {{- $together := concat .values $rule.values }}
        {{- if and (eq .key $rule.key) (eq (len $together) (len (uniq $together))) }}
          {{- $reason := printf "the claim %s needs %s in %v, but %s needs %v" .name .key .values $claim.name $rule.values }}
          {{- fail (printf "no host can run the restore Job: %s. To do without %s, %s. To do without %s, %s" $reason .name .remedy $claim.name $claim.remedy) }}
        {{- end }}
      {{- end }}
      {{- $earlier = append $earlier (merge (dict) $rule $claim) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
