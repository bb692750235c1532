{{/* The environment of a node. */}}
{{- define "magpiemq.nodeEnv" -}}
- name: MAGPIE_NODE_NAME
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- if .Values.zones.enabled }}
# Kubernetes copies this label from the host since 1.35. Without it, the node has no zone.
- name: MAGPIE_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
- name: MAGPIE_CLUSTER_ADVERTISE
  value: $(MAGPIE_NODE_NAME).{{ .Name }}-nodes:7883
# The nodes that form the cluster. The list does not depend on `replicas`, so scaling restarts no pod.
- name: MAGPIE_SEEDS
  value: {{ .Name }}-0.{{ .Name }}-nodes:7883,{{ .Name }}-1.{{ .Name }}-nodes:7883,{{ .Name }}-2.{{ .Name }}-nodes:7883
- name: MAGPIE_CLUSTER_SECRET
  valueFrom:
    secretKeyRef:
      name: {{ include "magpiemq.secret" . | quote }}
      key: {{ quote .Values.secret.clusterSecretKey }}
- name: MAGPIE_API_TOKEN
  valueFrom:
    secretKeyRef:
      name: {{ include "magpiemq.secret" . | quote }}
      key: {{ quote .Values.secret.apiTokenKey }}
- name: MAGPIE_CONFIG
  value: /etc/magpie/config/magpie.toml
{{- with .Values.extraEnv }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{/* Its mounts. The volume with its data is not among the nodeVolumes. */}}
{{- define "magpiemq.nodeMounts" -}}
- name: {{ .Values.storage.claimPrefix }}
  mountPath: /var/lib/magpie
- name: config
  mountPath: /etc/magpie/config
{{- range $volume, $secret := include "magpiemq.tlsVolumes" . | fromJson }}
{{- if $secret }}
- name: {{ $volume }}
  mountPath: /etc/magpie/{{ $volume }}
  readOnly: true
{{- end }}
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{/* Its configuration file, which is an annotation of its pod, and its certificates. */}}
{{- define "magpiemq.nodeVolumes" -}}
- name: config
  downwardAPI:
    items:
      - path: magpie.toml
        fieldRef:
          fieldPath: metadata.annotations['magpiemq/config']
{{- range $volume, $secret := include "magpiemq.tlsVolumes" . | fromJson }}
{{- if $secret }}
- name: {{ $volume }}
  secret:
    secretName: {{ quote $secret }}
{{- end }}
{{- end }}
{{- with .Values.extraVolumes }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}
