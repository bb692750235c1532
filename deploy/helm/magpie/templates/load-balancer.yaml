{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $balancer := .Values.loadBalancer }}
{{- if $balancer.enabled }}
{{- $ports := include "magpiemq.mqttPorts" . | fromYaml }}
{{- $exposed := $balancer.listeners | default (keys (pick $ports "mqtts" "wss")) | default (keys $ports) }}
{{- if not $exposed }}
  {{- fail "set loadBalancer.listeners to the extraListeners that the load balancer exposes" }}
{{- end }}
{{- $ports = merge $ports (include "magpiemq.extraPorts" . | fromYaml) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Name }}-external
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
  {{- with $balancer.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $balancer.type }}
  {{- include "magpiemq.ipFamilies" . }}
  externalTrafficPolicy: {{ $balancer.externalTrafficPolicy }}
  {{- with $balancer.className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with $balancer.sourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "magpiemq.selector" . | nindent 4 }}
  ports:
    {{- range sortAlpha $exposed }}
    - name: {{ quote . }}
      port: {{ get $ports . }}
      targetPort: {{ quote . }}
    {{- end }}
{{- end }}
{{- end }}
