{{/* The memory limit of the nodes. Without one, a node plans with all memory of its host. */}}

{{/* The resources of a node, as YAML. */}}
{{- define "magpiemq.nodeResources" -}}
{{- $resources := .Values.resources }}
{{- if include "magpiemq.hasDefaultLimit" . }}
  {{- $resources = merge (dict "limits" (pick $resources.requests "memory")) $resources }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/* Is empty unless the values choose a limit. */}}
{{- define "magpiemq.hasOwnLimit" -}}
{{ if or (dig "limits" "memory" "" .Values.resources) .Values.settings.memory_max }}true{{ end }}
{{- end }}

{{/*
Is empty unless the memory request is also the limit. A limit could kill the nodes of an existing cluster, so only a cluster that is known to be
new gets one. .Release.IsInstall does not show that: it is also true for kept claims, for an adoption, and for every sync of Argo CD.

An annotation keeps the limit in later upgrades. It is on a Service, since the StatefulSet is deleted for a change of its volumes.
*/}}
{{- define "magpiemq.hasDefaultLimit" -}}
{{- if and (dig "requests" "memory" "" .Values.resources) (not (include "magpiemq.hasOwnLimit" .)) }}
  {{- $service := lookup "v1" "Service" .Release.Namespace (printf "%s-nodes" .Name) }}
  {{- if $service }}
    {{- dig "metadata" "annotations" "magpiemq/default-memory-limit" "" $service }}
  {{- else if not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (include "magpiemq.firstClaim" .)) }}
    {{- include "magpiemq.canLookUp" . }}
  {{- end }}
{{- end }}
{{- end }}
