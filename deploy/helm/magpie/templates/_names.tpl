{{/* Names, labels and other parts that several objects share. */}}

{{- define "magpie.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* A StatefulSet's selector cannot change. This one equals that of deploy/kubernetes, so that a release can adopt such an installation. */}}
{{- define "magpie.selector" -}}
app.kubernetes.io/name: {{ include "magpie.name" . | quote }}
{{- end }}

{{/* Pods do not get these labels, or every new version of the chart would restart them. */}}
{{- define "magpie.releaseLabels" -}}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 }}
{{- end }}

{{- define "magpie.labels" -}}
{{ include "magpie.selector" . }}
{{ include "magpie.releaseLabels" . }}
{{- end }}

{{/* The backup job must not have the nodes' name, which the Services and the disruption budget select. */}}
{{- define "magpie.backupLabels" -}}
app.kubernetes.io/name: {{ include "magpie.name" . }}-backup
{{ include "magpie.releaseLabels" . }}
{{- end }}

{{- define "magpie.secret" -}}
{{ .Values.secret.name | default (include "magpie.name" .) }}
{{- end }}

{{- define "magpie.backupSecret" -}}
{{ .Values.backup.apiKey.secretName | default (printf "%s-backup" (include "magpie.name" .)) }}
{{- end }}

{{/* The Secret with the certificate of the listeners, or nothing. */}}
{{- define "magpie.tlsSecret" -}}
{{ if .Values.tls.certManager.issuerRef }}{{ include "magpie.name" . }}-tls{{ else }}{{ .Values.tls.existingSecret }}{{ end }}
{{- end }}

{{/* The Secret with the certificate for TLS between nodes, or nothing. */}}
{{- define "magpie.clusterTlsSecret" -}}
{{ if .Values.clusterTls.certManager.issuerRef }}{{ include "magpie.name" . }}-cluster-tls{{ else }}{{ .Values.clusterTls.existingSecret }}{{ end }}
{{- end }}

{{/* The enabled MQTT listeners, as a map of name to port. */}}
{{- define "magpie.mqttPorts" -}}
{{- range $listener, $port := dict "mqtt" 1883 "mqtts" 8883 "ws" 8083 "wss" 8084 }}
{{- if get $.Values.listeners $listener }}
{{ $listener }}: {{ $port }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that the containers of the nodes and of the backup job share. */}}
{{- define "magpie.container" -}}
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
{{- define "magpie.pod" -}}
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
