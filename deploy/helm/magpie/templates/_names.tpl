{{/* Names, labels and other parts that several objects share. */}}

{{/*
The name of the StatefulSet. This template takes Helm's own context, and the others that of magpiemq.context.

As a dependency, the chart must leave the release's name to the application. But chart 0.4.0 took that name, and another name would be another,
empty cluster. Argo CD and `helm template` cannot see what is installed, so the values decide: 0.4.0 refused `enabled`, which therefore marks a
newer installation. Where Helm can see an installed cluster, that keeps its name.
*/}}
{{- define "magpiemq.name" -}}
{{- $aliases := trimSuffix "/templates" .Template.BasePath | splitList "/charts/" | rest }}
{{- if .Values.fullnameOverride }}
  {{- .Values.fullnameOverride }}
{{- else if not $aliases }}
  {{- .Release.Name }}
{{- else }}
  {{- $own := prepend $aliases .Release.Name | join "-" | lower | replace "_" "-" }}
  {{- $name := kindIs "invalid" .Values.enabled | ternary .Release.Name $own }}
  {{- $other := eq $name $own | ternary .Release.Name $own }}
  {{- $namespace := .Release.Namespace }}
  {{- /* The StatefulSet is no evidence, since it is deleted for a change of its volumes. */}}
  {{- $service := lookup "v1" "Service" $namespace (printf "%s-nodes" $other) }}
  {{- $sameRelease := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $service) .Release.Name }}
  {{- if and $sameRelease (regexMatch (printf "^%s-[0-9]+[.]" .Chart.Name) (dig "metadata" "labels" "helm.sh/chart" "" $service)) }}
    {{- $name = $other }}
  {{- else if not $service }}
    {{- $prefix := (.Values.storage).claimPrefix | default "data" }}
    {{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "%s-%s-0" $prefix $other) }}
      {{- if not (or (lookup "apps/v1" "StatefulSet" $namespace $other) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "%s-%s-0" $prefix $name))) }}
        {{- fail (printf "the claim %s-%s-0 may hold this cluster's data: set fullnameOverride to %s to use it, or to %s for an empty cluster" $prefix $other $other $name) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- $name }}
{{- end }}
{{- end }}

{{/* Is empty for Argo CD and `helm template`, whose lookups find nothing. Otherwise, even a list without items has fields. */}}
{{- define "magpiemq.canLookUp" -}}
{{ if lookup "v1" "Service" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* A StatefulSet's selector cannot change. This one equals that of deploy/kubernetes, so that a release can adopt such an installation. */}}
{{- define "magpiemq.selector" -}}
app.kubernetes.io/name: {{ .Name | quote }}
{{- end }}

{{/* Pods do not get these labels, or every new version of the chart would restart them. */}}
{{- define "magpiemq.releaseLabels" -}}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 }}
{{- end }}

{{- define "magpiemq.labels" -}}
{{ include "magpiemq.selector" . }}
{{ include "magpiemq.releaseLabels" . }}
{{- end }}

{{/* The backup job must not have the nodes' name, which the Services and the disruption budget select. */}}
{{- define "magpiemq.backupLabels" -}}
app.kubernetes.io/name: {{ .Name }}-backup
{{ include "magpiemq.releaseLabels" . }}
{{- end }}

{{- define "magpiemq.secret" -}}
{{ .Values.secret.name | default .Name }}
{{- end }}

{{- define "magpiemq.backupSecret" -}}
{{ .Values.backup.apiKey.secretName | default (printf "%s-backup" .Name) }}
{{- end }}

{{- define "magpiemq.backupClaim" -}}
{{ .Values.backup.claim.existingClaim | default (printf "%s-backups" .Name) }}
{{- end }}

{{/* The ServiceAccount of the backup and restore jobs, or nothing. */}}
{{- define "magpiemq.backupAccount" -}}
{{ .Values.backup.serviceAccount.name | default (.Values.backup.serviceAccount.create | ternary (printf "%s-backup" .Name) "") }}
{{- end }}

{{/* The variables with which those jobs reach the backups. */}}
{{- define "magpiemq.storageEnv" -}}
{{- with .Values.backup.s3.region }}
- name: AWS_REGION
  value: {{ quote . }}
{{- end }}
{{- with .Values.backup.s3.endpoint }}
- name: AWS_ENDPOINT_URL
  value: {{ quote . }}
{{- end }}
{{- if .Values.backup.s3.allowHttp }}
- name: AWS_ALLOW_HTTP
  value: "true"
{{- end }}
{{- with .Values.backup.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The annotations with which a claim survives its removal from the release, and the release itself. Argo CD has an option for each. */}}
{{- define "magpiemq.keep" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
argocd.argoproj.io/compare-options: IgnoreExtraneous
{{- end }}

{{/* The spec of a node's claim. */}}
{{- define "magpiemq.nodeClaim" -}}
accessModes:
  - ReadWriteOnce
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ quote .Values.storage.size }}
{{- end }}

{{/* The address families of the Services for clients. The nodes reach each other in the primary family of the Kubernetes cluster. */}}
{{- define "magpiemq.ipFamilies" -}}
{{- with .Values.ipFamilies }}
  ipFamilies: {{ toJson . }}
{{- end }}
{{- with .Values.ipFamilyPolicy | default (eq (len .Values.ipFamilies) 2 | ternary "RequireDualStack" "") }}
  ipFamilyPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* The Secret with the certificate of the listeners, or nothing. */}}
{{- define "magpiemq.tlsSecret" -}}
{{ if .Values.tls.certManager.issuerRef }}{{ .Name }}-tls{{ else }}{{ .Values.tls.existingSecret }}{{ end }}
{{- end }}

{{/* The Secret with the certificate for TLS between nodes, or nothing. */}}
{{- define "magpiemq.clusterTlsSecret" -}}
{{ if .Values.clusterTls.certManager.issuerRef }}{{ .Name }}-cluster-tls{{ else }}{{ .Values.clusterTls.existingSecret }}{{ end }}
{{- end }}

{{/* The enabled MQTT listeners, as a map of name to port. */}}
{{- define "magpiemq.mqttPorts" -}}
{{- range $listener, $port := dict "mqtt" 1883 "mqtts" 8883 "ws" 8083 "wss" 8084 }}
{{- if get $.Values.listeners $listener }}
{{ $listener }}: {{ $port }}
{{- end }}
{{- end }}
{{- end }}

{{/* The same for extraListeners. */}}
{{- define "magpiemq.extraPorts" -}}
{{- range $name, $listener := .Values.extraListeners }}
{{ quote $name }}: {{ int $listener.port }}
{{- end }}
{{- end }}

{{/* The Secrets with the nodes' TLS files, as a map of volume name to Secret. Each is mounted at /etc/magpie/VOLUME, unless it is empty. */}}
{{- define "magpiemq.tlsVolumes" -}}
{{- $tls := .Values.tls }}
{{- $secrets := dict "tls" (include "magpiemq.tlsSecret" .) "client-ca" $tls.clientCaSecret "client-crl" $tls.clientCrlSecret "cluster-tls" (include "magpiemq.clusterTlsSecret" .) }}
{{- range $name, $listener := .Values.extraListeners }}
  {{- range $volume, $value := dict "tls" "certificateSecret" "ca" "clientCaSecret" "crl" "clientCrlSecret" }}
    {{- $_ := set $secrets (printf "listener-%s-%s" $name $volume) (get $listener $value) }}
  {{- end }}
{{- end }}
{{- toJson $secrets }}
{{- end }}

{{/* The fields that the containers of the nodes and of the jobs share. */}}
{{- define "magpiemq.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop:
      - ALL
{{- end }}

{{/* The fields that their pods share. */}}
{{- define "magpiemq.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}
