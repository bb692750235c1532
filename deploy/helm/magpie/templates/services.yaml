{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
{{- $proxied := .Values.loadBalancer.proxyProtocol }}
{{- $extra := include "magpiemq.extraPorts" . | fromYaml }}
{{- if $proxied }}
  {{- range .Values.loadBalancer.listeners }}{{ $_ := unset $extra . }}{{ end }}
{{- end }}
{{- if or (not $proxied) .Values.listeners.mqtt $extra }}
# Routes MQTT clients inside Kubernetes to ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ quote $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
spec:
  {{- include "magpiemq.ipFamilies" . }}
  selector: {{- include "magpiemq.selector" . | nindent 4 }}
  ports:
    {{- if and $proxied .Values.listeners.mqtt }}
    # The other listeners of `listeners` expect the PROXY header.
    - name: mqtt
      port: 1883
      targetPort: mqtt-plain
    {{- else if not $proxied }}
    {{- range $listener, $port := include "magpiemq.mqttPorts" . | fromYaml }}
    - name: {{ $listener }}
      port: {{ $port }}
      targetPort: {{ $listener }}
    {{- end }}
    {{- end }}
    {{- range $listener, $port := $extra }}
    - name: {{ quote $listener }}
      port: {{ $port }}
      targetPort: {{ quote $listener }}
    {{- end }}
{{- end }}
---
# The API, the dashboard and the metrics.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-http
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
    app.kubernetes.io/component: http
spec:
  {{- include "magpiemq.ipFamilies" . }}
  selector: {{- include "magpiemq.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 9883
      targetPort: http
    {{- if .Values.listeners.https }}
    - name: https
      port: 9443
      targetPort: https
    {{- end }}
---
# Gives each node a DNS name before it is ready, because nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
  {{- if include "magpiemq.hasDefaultLimit" . }}
  annotations:
    magpiemq/default-memory-limit: "true"
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "magpiemq.selector" . | nindent 4 }}
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
---
# Has a DNS record only while a pod is ready and not terminating. The preStop hook of the StatefulSet looks it up.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ready
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "magpiemq.selector" . | nindent 4 }}
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
{{- end }}
