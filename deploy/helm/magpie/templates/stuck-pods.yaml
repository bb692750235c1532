{{- /*
A rollout replaces one pod, and waits until it is Ready. If most pods cannot start, as after an install with a wrong image, that pod finds no
quorum, and the corrected values never reach the others.

In that state, this hook takes the name of the StatefulSet. Helm deletes the StatefulSet with its pods to make way for the hook, then deletes the
hook, and then creates the StatefulSet with the new values. The claims stay. The chart thus needs no Job with permissions in Kubernetes.
*/}}
{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace .Name }}
{{- $pods := dig "spec" "replicas" 0 $installed | int }}
{{- $stuck := 0 }}
{{- if not (dig "status" "readyReplicas" 0 $installed) }}
  {{- range until $pods }}
    {{- $status := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $.Name .) | dig "status" dict }}
    {{- range $status.conditions }}
      {{- if eq (dig "reason" "" .) "Unschedulable" }}{{ $stuck = add1 $stuck }}{{ end }}
    {{- end }}
    {{- range $status.containerStatuses }}
      {{- if and (eq .name "magpie") (not (hasKey .state "running")) }}{{ $stuck = add1 $stuck }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if gt (mul 2 $stuck) $pods }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote .Name }}
  namespace: {{ .Release.Namespace | quote }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  serviceName: {{ .Name }}-nodes
  replicas: 0
  selector:
    matchLabels: {{- include "magpiemq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "magpiemq.selector" . | nindent 8 }}
    spec:
      {{- include "magpiemq.pod" . | nindent 6 }}
      containers:
        - name: magpie
          {{- include "magpiemq.container" . | nindent 10 }}
{{- end }}
{{- end }}
