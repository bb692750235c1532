{{- $balancer := .Values.loadBalancer }}
{{- if $balancer.enabled }}
{{- $ports := include "magpie.mqttPorts" . | fromYaml }}
{{- $exposed := $balancer.listeners | default (keys (pick $ports "mqtts" "wss")) | default (keys $ports) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "magpie.name" . }}-external
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpie.labels" . | nindent 4 }}
  {{- with $balancer.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $balancer.type }}
  externalTrafficPolicy: {{ $balancer.externalTrafficPolicy }}
  {{- with $balancer.className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $balancer.sourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "magpie.selector" . | nindent 4 }}
  ports:
    {{- range sortAlpha $exposed }}
    - name: {{ . }}
      port: {{ get $ports . }}
      targetPort: {{ . }}
    {{- end }}
{{- end }}
