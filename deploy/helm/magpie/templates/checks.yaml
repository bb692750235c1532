{{- /* Refuses combinations of values that cannot work, with better messages than values.schema.json could give. It renders nothing. */}}
{{- $shared := .Release }}
{{- $chart := .Template.BasePath }}
{{- $tag := (.Values.image).tag }}
{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
{{- /* A CronJob's name has at most 52 characters. */}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,43}[a-z0-9])?$" $name) }}
  {{- fail (printf "%s cannot name the Services and the CronJob: set fullnameOverride to at most 45 lower-case letters, digits and hyphens, beginning with a letter" $name) }}
{{- end }}
{{- /* .Release is the only object that all charts of a release share. */}}
{{- $key := printf "magpiemq/%s" $name }}
{{- if ne (get $shared $key | default $chart) $chart }}
  {{- fail (printf "two copies of the chart are named %s: give each `enabled: true` or its own fullnameOverride" $name) }}
{{- end }}
{{- $_ := set $shared $key $chart }}
{{- $_ := required "set image.repository to the repository to which you pushed the image" .Values.image.repository }}
{{- if and (kindIs "float64" $tag) (contains "." .Values.image.tag) }}
  {{- fail (printf "image.tag is read as the number %v, which may have lost a zero: quote it" $tag) }}
{{- end }}
{{- if regexMatch "^@?sha[0-9]+:" .Values.image.tag }}
  {{- fail "image.tag is a digest: write it as TAG@sha256:DIGEST" }}
{{- end }}

{{- $owners := dict
  "clusterId" (list "cluster_id")
  "clusterTls" (list "cluster_tls_cert" "cluster_tls_key" "cluster_tls_ca")
  "extraListeners" (list "listeners")
  "fullnameOverride" (list "node_name" "seeds" "cluster_advertise")
  "listeners" (list "mqtt_listen" "mqtts_listen" "ws_listen" "wss_listen" "http_listen" "https_listen" "cluster_listen")
  "loadBalancer.proxyProtocol" (list "proxy_protocol" "mqtt_plain_listen")
  "secret" (list "cluster_secret_file" "api_token_file")
  "storage" (list "data_dir")
  "tls" (list "tls_cert" "tls_key" "tls_client_ca")
  "zones" (list "zone") }}
{{- range $owner, $keys := $owners }}
  {{- range $keys }}
    {{- if hasKey $.Values.settings . }}
      {{- fail (printf "settings.%s is managed by the chart: see the value %s" . $owner) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range list "tls" "clusterTls" }}
  {{- $tls := get $.Values . }}
  {{- if and $tls.existingSecret $tls.certManager.issuerRef }}
    {{- fail (printf "set only one of %s.existingSecret and %s.certManager.issuerRef" . .) }}
  {{- end }}
{{- end }}
{{- if and .Values.tls.certManager.issuerRef (not .Values.tls.certManager.dnsNames) }}
  {{- fail "set tls.certManager.dnsNames to the host names that clients use" }}
{{- end }}
{{- $usesTls := or .Values.listeners.mqtts .Values.listeners.wss .Values.listeners.https }}
{{- if and $usesTls (not (include "magpiemq.tlsSecret" .)) }}
  {{- fail "listeners.mqtts, wss and https need tls.existingSecret or tls.certManager.issuerRef" }}
{{- end }}
{{- $taken := dict "cluster" 7883 "http" 9883 "mqtt" 1883 }}
{{- $taken = merge $taken (include "magpiemq.mqttPorts" . | fromYaml) }}
{{- if .Values.listeners.https }}{{ $_ := set $taken "https" 9443 }}{{ end }}
{{- if and .Values.loadBalancer.proxyProtocol .Values.listeners.mqtt }}{{ $_ := set $taken "mqtt-plain" 1884 }}{{ end }}
{{- range $name, $listener := .Values.extraListeners }}
  {{- $path := printf "extraListeners.%s" $name }}
  {{- if has $name (list "cluster" "http" "https" "mqtt" "mqtt-plain" "mqtts" "ws" "wss") }}
    {{- fail (printf "%s has the name of one of the chart's own ports: choose another name" $path) }}
  {{- end }}
  {{- range $other, $port := $taken }}
    {{- if eq (int $port) (int $listener.port) }}
      {{- fail (printf "%s.port is also the port of %s: choose another port" $path $other) }}
    {{- end }}
  {{- end }}
  {{- $_ := set $taken $name $listener.port }}
  {{- range list "listen" "transport" "tls_cert" "tls_key" "tls_client_ca" }}
    {{- if hasKey $listener.settings . }}
      {{- fail (printf "%s.settings.%s is managed by the chart: see the other values of %s" $path . $path) }}
    {{- end }}
  {{- end }}
  {{- $hasTls := has $listener.transport (list "tls" "wss") }}
  {{- if and (not $hasTls) (or $listener.certificateSecret $listener.clientCaSecret) }}
    {{- fail (printf "the Secrets of %s need the transport tls or wss" $path) }}
  {{- end }}
  {{- if and $listener.clientCrlSecret (not $listener.clientCaSecret) }}
    {{- fail (printf "%s.clientCrlSecret needs clientCaSecret" $path) }}
  {{- end }}
  {{- if and $hasTls (not $listener.certificateSecret) }}
    {{- $usesTls = true }}
    {{- if not (include "magpiemq.tlsSecret" $) }}
      {{- fail (printf "%s needs certificateSecret, tls.existingSecret or tls.certManager.issuerRef" $path) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and (include "magpiemq.tlsSecret" .) (not $usesTls) }}
  {{- fail "no listener uses the certificate in tls: enable listeners.mqtts, wss or https" }}
{{- end }}
{{- if and .Values.tls.clientCaSecret (not (or .Values.listeners.mqtts .Values.listeners.wss)) }}
  {{- fail "tls.clientCaSecret needs listeners.mqtts or wss" }}
{{- end }}
{{- if and .Values.tls.clientCrlSecret (not .Values.tls.clientCaSecret) }}
  {{- fail "tls.clientCrlSecret needs tls.clientCaSecret" }}
{{- end }}

{{- if not (or (include "magpiemq.mqttPorts" .) .Values.extraListeners) }}
  {{- fail "enable at least one of listeners.mqtt, mqtts, ws and wss, or add one to extraListeners" }}
{{- end }}
{{- range .Values.loadBalancer.listeners }}
  {{- if eq . "https" }}
    {{- fail "loadBalancer.listeners names https, but the load balancer never exposes the API" }}
  {{- else if not (or (get $.Values.listeners .) (hasKey $.Values.extraListeners .)) }}
    {{- fail (printf "loadBalancer.listeners names %s: enable listeners.%s, or add it to extraListeners" . .) }}
  {{- end }}
{{- end }}
{{- with .Values.loadBalancer }}
  {{- if and .proxyProtocol (not .enabled) }}
    {{- fail "loadBalancer.proxyProtocol needs loadBalancer.enabled" }}
  {{- end }}
  {{- if and (ne .type "LoadBalancer") (or .className .sourceRanges) }}
    {{- fail "loadBalancer.className and sourceRanges need the type LoadBalancer" }}
  {{- end }}
{{- end }}

{{- if and (eq .Values.ipFamilyPolicy "SingleStack") (eq (len .Values.ipFamilies) 2) }}
  {{- fail "two ipFamilies need a dual-stack ipFamilyPolicy" }}
{{- end }}
{{- with .Values.monitoring }}
  {{- if and .prometheusRule.enabled (not .prometheusRule.alerts) (not .serviceMonitor.enabled) }}
    {{- fail "monitoring.prometheusRule without alerts needs monitoring.serviceMonitor" }}
  {{- end }}
{{- end }}

{{- with .Values.restore }}
  {{- if .enabled }}
    {{- if $.Values.replicas }}
      {{- fail "restore.enabled needs replicas: 0. Disable it again when you start the nodes" }}
    {{- end }}
    {{- if has (include "magpiemq.firstClaim" $) .fromClaims }}
      {{- fail "restore.fromClaims names the claim that the restore fills: set a new storage.claimPrefix" }}
    {{- end }}
    {{- if and .at (not (regexMatch `^\d{4}-\d\d-\d\d$|^[-\d]{8,10}[Tt ][:.,\d]+([Zz]|[-+][:\d]+)(\[.+\])?$` .at)) }}
      {{- fail "write restore.at with its time zone, like 2026-12-29T17:00:00Z" }}
    {{- end }}
    {{- range .extraArgs }}
      {{- if regexMatch `^-[-a-z]+\s` (toString .) }}
        {{- fail (printf "restore.extraArgs has %q as one argument: make each word an item of the list" .) }}
      {{- end }}
    {{- end }}
    {{- if and (not .useBackup) (or (not .fromClaims) .source .at .cluster .identity.secretName) }}
      {{- fail "restore.useBackup: false needs restore.fromClaims, and excludes restore.source, at, cluster and identity" }}
    {{- end }}
    {{- if and .stateOnly .fromClaims }}
      {{- fail "restore.stateOnly needs a backup as the only source, and excludes restore.fromClaims" }}
    {{- end }}
  {{- end }}
  {{- if and .history (or .enabled (not $.Values.replicas) (not .useBackup) .fromClaims) }}
    {{- fail "restore.history sends a backup to running nodes: raise replicas, and remove restore.enabled, useBackup and fromClaims" }}
  {{- end }}
{{- end }}

{{- with .Values.backup }}
  {{- if and .s3.url .claim.existingClaim }}
    {{- fail "set only one of backup.s3.url and backup.claim.existingClaim" }}
  {{- end }}
  {{- if and (not .s3.url) (not (hasPrefix "s3://" $.Values.restore.source)) (or .s3.region .s3.endpoint .s3.existingSecret) }}
    {{- fail "the other values of backup.s3 need backup.s3.url" }}
  {{- end }}
  {{- if and (hasPrefix "http://" .s3.endpoint) (not .s3.allowHttp) }}
    {{- fail "backup.s3.endpoint is not encrypted: use https://, or set backup.s3.allowHttp" }}
  {{- end }}
  {{- if and .serviceAccount.annotations (not .serviceAccount.create) }}
    {{- fail "backup.serviceAccount.annotations needs backup.serviceAccount.create" }}
  {{- end }}
{{- end }}
{{- end }}
