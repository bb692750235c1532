{{/*
The context in which every template renders, as JSON: .Values with their defaults and proper types, .Release, .Chart, and .Name, which is the
name of the StatefulSet. It is empty if the chart is disabled.

Named templates are global across charts. Their prefix is not "magpie", which a wrapper chart of that name would redefine.
*/}}
{{- define "magpiemq.context" -}}
{{- if eq (toString .Values.enabled) "false" }}
  {{- "{}" }}
{{- else }}
  {{- $values := omit .Values "global" | deepCopy }}
  {{- include "magpiemq.clean" $values }}
  {{- include "magpiemq.complete" (list $values (include "magpiemq.defaults" . | fromYaml)) }}
  {{- range list "runAsUser" "runAsGroup" "fsGroup" "runAsNonRoot" }}
    {{- $value := get $values.podSecurityContext . }}
    {{- if eq (toString $value) "" }}
      {{- $_ := unset $values.podSecurityContext . }}
    {{- else if kindIs "string" $value }}
      {{- $_ := set $values.podSecurityContext . (mustFromJson $value) }}
    {{- end }}
  {{- end }}
  {{- $release := pick .Release "Name" "Namespace" "Service" }}
  {{- $chart := dict "Name" .Chart.Name "Version" .Chart.Version "AppVersion" .Chart.AppVersion }}
  {{- dict "Name" (include "magpiemq.name" .) "Values" $values "Release" $release "Chart" $chart | toJson }}
{{- end }}
{{- end }}

{{/* The values of values.yaml, which templates cannot read. Helm omits a value that is null, and with --reuse-values every new one. */}}
{{- define "magpiemq.defaults" -}}
fullnameOverride: ""
image: {repository: "", tag: "", pullPolicy: "", pullSecrets: []}
replicas: 3
clusterId: ""
secret: {name: "", clusterSecretKey: cluster-secret, apiTokenKey: api-token}
settings: {cluster: {message_hold_bytes: 1GiB}}
apply: {file: "", secretName: "", prune: false, confirm: false}
storage: {size: 20Gi, className: "", claimPrefix: data}
resources: {requests: {cpu: 500m, memory: 1Gi}}
separateHosts: required
zones: {enabled: true, spread: preferred}
ipFamilies: []
ipFamilyPolicy: ""
listeners: {mqtt: true, ws: false, mqtts: false, wss: false, https: false}
extraListeners: {}
tls: {existingSecret: "", certManager: {issuerRef: {}, dnsNames: []}, clientCaSecret: "", clientCrlSecret: ""}
clusterTls: {existingSecret: "", certManager: {issuerRef: {}}}
loadBalancer:
  {enabled: false, type: LoadBalancer, listeners: [], annotations: {}, className: "", sourceRanges: [], externalTrafficPolicy: Local, proxyProtocol: false}
networkPolicy: {enabled: true, apiClients: []}
monitoring:
  serviceMonitor: {enabled: false, interval: 15s, labels: {}}
  prometheusRule: {enabled: false, alerts: true, backupMaxAgeSeconds: 0, labels: {}}
backup:
  enabled: true
  schedule: 0 * * * *
  incremental: true
  fullEvery: 7d
  keep: 2
  history: true
  perPartition: false
  encryptTo: []
  deadlineSeconds: 43200
  apiKey: {secretName: "", key: api-key}
  claim: {existingClaim: "", size: 20Gi, className: ""}
  s3: {url: "", region: "", endpoint: "", allowHttp: false, existingSecret: ""}
  serviceAccount: {create: false, name: "", annotations: {}}
  resources: {requests: {cpu: 100m, memory: 192Mi}}
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
restore:
  {enabled: false, source: "", at: "", cluster: "", identity: {secretName: "", key: identity},
  fromClaims: [], useBackup: true, checkVolumes: true, stateOnly: false, history: false, extraArgs: []}
podSecurityContext:
  {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
{{- end }}

{{/* The defaults of each entry of extraListeners. */}}
{{- define "magpiemq.listenerDefaults" -}}
{port: 0, transport: tcp, certificateSecret: "", clientCaSecret: "", clientCrlSecret: "", settings: {}}
{{- end }}

{{/* Removes the nulls that Helm leaves where a chart has no default, and quotes the integers of --set that JSON would round. */}}
{{- define "magpiemq.clean" -}}
{{- range $key, $value := . }}
  {{- if or (kindIs "map" $value) (kindIs "slice" $value) }}
    {{- include "magpiemq.clean" $value }}
  {{- else if and (kindIs "invalid" $value) (kindIs "map" $) }}
    {{- $_ := unset $ $key }}
  {{- else if and (kindIs "int64" $value) (kindIs "map" $) (ge (float64 $value) 9007199254740992.0) }}
    {{- $_ := set $ $key (toString $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (list VALUES DEFAULTS). Adds the missing values, and converts the others to the types of their defaults. The schema has checked them. */}}
{{- define "magpiemq.complete" -}}
{{- $values := first . }}
{{- range $key, $default := last . }}
  {{- $value := get $values $key }}
  {{- if not (hasKey $values $key) }}
    {{- /* For these, null means none. In particular, `keep: null` must not remove backups. */}}
    {{- $none := dict "resources" dict "podSecurityContext" dict "keep" 0 }}
    {{- $value = hasKey $none $key | ternary (get $none $key) $default }}
  {{- else if kindIs "bool" $default }}
    {{- $value = eq (toString $value) "true" }}
  {{- else if kindIs "float64" $default }}
    {{- $value = eq (toString $value) "all" | ternary 0 (int64 $value) }}
  {{- else if kindIs "string" $default }}
    {{- $value = include "magpiemq.text" $value | trim }}
  {{- else if kindIs "slice" $default }}
    {{- $items := list }}
    {{- /* `--set KEY=[]` passes that text. */}}
    {{- range kindIs "slice" $value | ternary $value (without (list $value) "[]") }}
      {{- if not (kindIs "map" .) }}
        {{- $items = append $items (include "magpiemq.text" .) }}
      {{- else if eq $key "pullSecrets" }}
        {{- $items = append $items .name }}
      {{- else }}
        {{- /* These are fields of variables and tolerations. */}}
        {{- if hasKey . "value" }}{{ $_ := set . "value" (include "magpiemq.text" .value) }}{{ end }}
        {{- if kindIs "string" .tolerationSeconds }}{{ $_ := set . "tolerationSeconds" (mustFromJson .tolerationSeconds) }}{{ end }}
        {{- $items = append $items . }}
      {{- end }}
    {{- end }}
    {{- $value = $items }}
  {{- else if eq $key "extraListeners" }}
    {{- range $value }}
      {{- include "magpiemq.complete" (list . (include "magpiemq.listenerDefaults" . | fromYaml)) }}
    {{- end }}
  {{- else if and (not $default) (ne $key "settings") }}
    {{- range $name, $text := $value }}
      {{- $_ := set $value $name (include "magpiemq.text" $text) }}
    {{- end }}
  {{- else if not (has $key (list "settings" "resources" "podSecurityContext")) }}
    {{- include "magpiemq.complete" (list $value $default) }}
  {{- end }}
  {{- $_ := set $values $key $value }}
{{- end }}
{{- end }}

{{/* A scalar as text. Helm reads numbers as floats, which toString would write as 2.0261231e+07. */}}
{{- define "magpiemq.text" -}}
{{- if kindIs "string" . }}
  {{- . }}
{{- else if ge (float64 .) 9007199254740992.0 }}
  {{- fail (printf "the number %v has lost digits: put it in quotes, or use --set-string" .) }}
{{- else }}
  {{- toJson . }}
{{- end }}
{{- end }}
