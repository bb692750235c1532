{{/* The text of magpie.toml: `settings`, and what follows from other values. */}}
{{- define "magpiemq.config" -}}
{{- $settings := include "magpiemq.settings" . | fromJson }}
{{- /* The IPv6 wildcard also accepts IPv4. It is not the default, since a host may have no IPv6. */}}
{{- $any := "0.0.0.0" }}
{{- if or (has "IPv6" .Values.ipFamilies) (hasSuffix "DualStack" .Values.ipFamilyPolicy) }}
  {{- $any = "[::]" }}
  {{- $settings = merge $settings (dict "mqtt_listen" "[::]:1883" "cluster_listen" "[::]:7883" "http_listen" "[::]:9883") }}
{{- end }}
{{- with .Values.clusterId }}
  {{- $_ := set $settings "cluster_id" . }}
{{- end }}
{{- if not .Values.listeners.mqtt }}
  {{- $_ := set $settings "mqtt_listen" "127.0.0.1:1883" }}
{{- end }}
{{- range $listener, $port := omit (include "magpiemq.mqttPorts" . | fromYaml) "mqtt" }}
  {{- $_ := set $settings (printf "%s_listen" $listener) (printf "%s:%d" $any (int $port)) }}
{{- end }}
{{- if .Values.listeners.https }}
  {{- $_ := set $settings "https_listen" (printf "%s:9443" $any) }}
{{- end }}
{{- if .Values.loadBalancer.proxyProtocol }}
  {{- $_ := set $settings "proxy_protocol" true }}
  {{- if .Values.listeners.mqtt }}
    {{- $_ := set $settings "mqtt_plain_listen" (printf "%s:1884" $any) }}
  {{- end }}
{{- end }}
{{- if include "magpiemq.tlsSecret" . }}
  {{- $_ := set $settings "tls_cert" "/etc/magpie/tls/tls.crt" }}
  {{- $_ := set $settings "tls_key" "/etc/magpie/tls/tls.key" }}
{{- end }}
{{- if .Values.tls.clientCaSecret }}
  {{- $_ := set $settings "tls_client_ca" "/etc/magpie/client-ca/ca.crt" }}
{{- end }}
{{- if .Values.tls.clientCrlSecret }}
  {{- $_ := set $settings "tls_client_crl" "/etc/magpie/client-crl/ca.crl" }}
{{- end }}
{{- range $name, $listener := .Values.extraListeners }}
  {{- $section := merge (dict "listen" (printf "%s:%d" $any (int $listener.port)) "transport" $listener.transport) $listener.settings }}
  {{- $files := printf "/etc/magpie/listener-%s" $name }}
  {{- if $listener.certificateSecret }}
    {{- $_ := set $section "tls_cert" (printf "%s-tls/tls.crt" $files) }}
    {{- $_ := set $section "tls_key" (printf "%s-tls/tls.key" $files) }}
  {{- end }}
  {{- if $listener.clientCaSecret }}
    {{- $_ := set $section "tls_client_ca" (printf "%s-ca/ca.crt" $files) }}
  {{- end }}
  {{- if $listener.clientCrlSecret }}
    {{- $_ := set $section "tls_client_crl" (printf "%s-crl/ca.crl" $files) }}
  {{- end }}
  {{- if and $.Values.loadBalancer.proxyProtocol (has $name $.Values.loadBalancer.listeners) }}
    {{- $_ := set $section "proxy_protocol" true }}
  {{- end }}
  {{- $_ := set $settings (printf "listeners.%s" $name) $section }}
{{- end }}
{{- if include "magpiemq.clusterTlsSecret" . }}
  {{- $_ := set $settings "cluster_tls_cert" "/etc/magpie/cluster-tls/tls.crt" }}
  {{- $_ := set $settings "cluster_tls_key" "/etc/magpie/cluster-tls/tls.key" }}
  {{- $_ := set $settings "cluster_tls_ca" "/etc/magpie/cluster-tls/ca.crt" }}
{{- end -}}
# Generated from the values of the Helm release.
{{- range $key, $value := $settings }}
{{- if not (kindIs "map" $value) }}
{{ $key }} = {{ include "magpiemq.tomlValue" (list $key $value) }}
{{- end }}
{{- end }}
{{- range $section, $table := $settings }}
{{- if kindIs "map" $table }}

[{{ $section }}]
{{- range $key, $value := $table }}
{{ $key }} = {{ include "magpiemq.tomlValue" (list $key $value) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* `settings` as JSON. A key such as cluster.chats, as the manual writes it, moves into its section. */}}
{{- define "magpiemq.settings" -}}
{{- $settings := deepCopy .Values.settings }}
{{- range $key, $value := .Values.settings }}
  {{- if contains "." $key }}
    {{- $path := splitList "." $key }}
    {{- $_ := unset $settings $key }}
    {{- $_ := set $settings (first $path) (set (get $settings (first $path) | default dict) (last $path) $value) }}
  {{- end }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/*
Takes (list KEY VALUE). Helm's toToml can write 8 as 8.0, which the broker refuses. JSON's scalars are valid TOML.

The broker also refuses "8" for a number, and 8 for a string. Free text, lists and durations are strings, and are recognized by their keys.
In all other settings, a quoted number or boolean loses its quotes.
*/}}
{{- define "magpiemq.tomlValue" -}}
{{- $key := first . }}
{{- $value := last . }}
{{- $text := "issuer|audience|claim|filters?|origins|alpn|reference|information|file|jwks|audit_log" }}
{{- $duration := "timeout|deadline|keepalive|(alive|expiry|lifetime|pause|delay)_max|age|after|within|every|interval|delay|wait|linger|leeway|cache|memory|heartbeat|retain|hold" }}
{{- $parts := list }}
{{- if kindIs "map" $value }}
  {{- range $key, $value := $value }}
    {{- $parts = append $parts (printf "%s = %s" (toRawJson $key) (include "magpiemq.tomlValue" (list $key $value))) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $parts) }}
{{- else if kindIs "slice" $value }}
  {{- range $value }}
    {{- $parts = append $parts (include "magpiemq.tomlValue" (list $key .)) }}
  {{- end }}
  {{- printf "[%s]" (join ", " $parts) }}
{{- else if regexMatch (printf "(^|_)(%s|%s)$" $text $duration) $key }}
  {{- include "magpiemq.text" $value | toRawJson }}
{{- else if and (kindIs "string" $value) (regexMatch "^(true|false|0|[1-9][0-9]*)$" (toString $value)) }}
  {{- $value }}
{{- else }}
  {{- toRawJson $value }}
{{- end }}
{{- end }}
