{{- with $ := include "magpiemq.context" . | fromJson }}
{{- if .Values.networkPolicy.enabled }}
# Only the nodes may reach the cluster port, and only labelled pods the API.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ quote .Name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "magpiemq.selector" . | nindent 6 }}
  policyTypes:
    - Ingress
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "magpiemq.selector" . | nindent 14 }}
      ports:
        - port: 7883
    - from:
        - podSelector:
            matchLabels:
              magpiemq/api-client: "true"
        - namespaceSelector:
            matchLabels:
              magpiemq/api-client: "true"
        {{- with .Values.networkPolicy.apiClients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - port: 9883
        {{- if .Values.listeners.https }}
        - port: 9443
        {{- end }}
    - ports:
        - port: 1883
        - port: 8083
        - port: 8084
        - port: 8883
        {{- if .Values.loadBalancer.proxyProtocol }}
        - port: 1884
        {{- end }}
        {{- range include "magpiemq.extraPorts" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
{{- end }}
{{- end }}
