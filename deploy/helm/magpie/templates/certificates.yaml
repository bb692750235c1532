{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
{{- with .Values.tls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-tls
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "magpiemq.tlsSecret" $ }}
  issuerRef: {{- toYaml . | nindent 4 }}
  dnsNames: {{- toYaml $.Values.tls.certManager.dnsNames | nindent 4 }}
  usages: [digital signature, key encipherment, server auth]
{{- end }}
{{- with .Values.clusterTls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-cluster-tls
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" $ | nindent 4 }}
spec:
  secretName: {{ include "magpiemq.clusterTlsSecret" $ }}
  issuerRef: {{- toYaml . | nindent 4 }}
  # A wildcard is valid only before two or more labels, so each pod is listed. The spare name serves a pod that is being added or removed.
  # A stopped cluster keeps the names that it needs to start.
  dnsNames:
    {{- range until (max $.Values.replicas 3 | add1 | int) }}
    - {{ $name }}-{{ . }}.{{ $name }}-nodes
    {{- end }}
  usages: [digital signature, key encipherment, server auth, client auth]
{{- end }}
{{- end }}
