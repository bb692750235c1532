{{/* The text of magpie.toml: `settings`, and what follows from other values. */}}
{{- define "magpie.config" -}}
{{- $settings := deepCopy .Values.settings }}
{{- with .Values.clusterId }}
  {{- $_ := set $settings "cluster_id" . }}
{{- end }}
{{- if not .Values.listeners.mqtt }}
  {{- $_ := set $settings "mqtt_listen" "127.0.0.1:1883" }}
{{- end }}
{{- range $listener, $port := omit (include "magpie.mqttPorts" . | fromYaml) "mqtt" }}
  {{- $_ := set $settings (printf "%s_listen" $listener) (printf "0.0.0.0:%d" (int $port)) }}
{{- end }}
{{- if .Values.listeners.https }}
  {{- $_ := set $settings "https_listen" "0.0.0.0:9443" }}
{{- end }}
{{- if .Values.loadBalancer.proxyProtocol }}
  {{- $_ := set $settings "proxy_protocol" true }}
  {{- if .Values.listeners.mqtt }}
    {{- $_ := set $settings "mqtt_plain_listen" "0.0.0.0:1884" }}
  {{- end }}
{{- end }}
{{- if include "magpie.tlsSecret" . }}
  {{- $_ := set $settings "tls_cert" "/etc/magpie/tls/tls.crt" }}
  {{- $_ := set $settings "tls_key" "/etc/magpie/tls/tls.key" }}
{{- end }}
{{- if .Values.tls.clientCaSecret }}
  {{- $_ := set $settings "tls_client_ca" "/etc/magpie/client-ca/ca.crt" }}
{{- end }}
{{- if include "magpie.clusterTlsSecret" . }}
  {{- $_ := set $settings "cluster_tls_cert" "/etc/magpie/cluster-tls/tls.crt" }}
  {{- $_ := set $settings "cluster_tls_key" "/etc/magpie/cluster-tls/tls.key" }}
  {{- $_ := set $settings "cluster_tls_ca" "/etc/magpie/cluster-tls/ca.crt" }}
{{- end -}}
# Generated from the values of the Helm release.
{{- range $key, $value := $settings }}
{{- if not (or (kindIs "map" $value) (kindIs "invalid" $value)) }}
{{ $key }} = {{ include "magpie.tomlValue" $value }}
{{- end }}
{{- end }}
{{- range $section, $table := $settings }}
{{- if kindIs "map" $table }}

[{{ $section }}]
{{- range $key, $value := $table }}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "magpie.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Helm reads the numbers of a values file as floats, and its toToml can write 8 as 8.0, which the broker refuses. JSON's scalars are valid TOML. */}}
{{- define "magpie.tomlValue" -}}
{{- $parts := list }}
{{- if kindIs "map" . }}
  {{- range $key, $value := . }}
    {{- $parts = append $parts (printf "%s = %s" (toRawJson $key) (include "magpie.tomlValue" $value)) }}
  {{- end }}
  {{- printf "{%s}" (join ", " $parts) }}
{{- else if kindIs "slice" . }}
  {{- range . }}
    {{- $parts = append $parts (include "magpie.tomlValue" .) }}
  {{- end }}
  {{- printf "[%s]" (join ", " $parts) }}
{{- else }}
  {{- toRawJson . }}
{{- end }}
{{- end }}
