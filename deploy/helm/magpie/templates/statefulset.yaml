{{- with $ := include "magpiemq.context" . | fromJson }}
{{- $name := .Name }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "magpiemq.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # A cluster forms, and regains a lost quorum, only if pods start without waiting for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "magpiemq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "magpiemq.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      # Each pod has its own copy of the settings. A shared ConfigMap would give a wrong setting to old pods too, at their next restart.
      annotations: {{- merge (dict "magpiemq/config" (printf "%s\n" (include "magpiemq.config" .))) .Values.podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- include "magpiemq.pod" . | nindent 6 }}
      # Limits the wait of the preStop hook. The shutdown itself takes seconds.
      terminationGracePeriodSeconds: 86400
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.separateHosts "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "magpiemq.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "magpiemq.selector" . | nindent 20 }}
          {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.zones.spread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- include "magpiemq.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - name: magpie
          {{- include "magpiemq.container" . | nindent 10 }}
          env: {{- include "magpiemq.nodeEnv" . | nindent 12 }}
          ports:
            {{- range $listener, $port := include "magpiemq.mqttPorts" . | fromYaml }}
            - name: {{ $listener }}
              containerPort: {{ $port }}
            {{- end }}
            {{- range $listener, $port := include "magpiemq.extraPorts" . | fromYaml }}
            - name: {{ quote $listener }}
              containerPort: {{ $port }}
            {{- end }}
            {{- if and .Values.loadBalancer.proxyProtocol .Values.listeners.mqtt }}
            - name: mqtt-plain
              containerPort: 1884
            {{- end }}
            - name: cluster
              containerPort: 7883
            - name: http
              containerPort: 9883
            {{- if .Values.listeners.https }}
            - name: https
              containerPort: 9443
            {{- end }}
          # With Parallel, a rollout deletes a pod even while another one is down. This hook keeps the node running until the cluster can
          # spare it. It gives up if the node is unresponsive or no other pod is ready, as when the whole StatefulSet is deleted.
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # Two pods may pass the check at once. So each drains, which the other notices, and checks again.
                    may_stop() {
                      magpie health --stoppable || return
                      magpie ctl drain --force --yes --timeout 5
                      sleep 3
                      magpie health --stoppable && return
                      magpie ctl undrain --timeout 1
                      sleep "$(shuf -i 0-6 -n 1)"
                      return 1
                    }
                    # A failed lookup shows that no pod is ready only if DNS works.
                    may_have_peers() { getent hosts {{ $name }}-ready || ! getent hosts kubernetes.default; }
                    magpie health --stoppable >/dev/null 2>/proc/1/fd/2
                    misses=0
                    until [ "$misses" -ge 5 ] || may_stop; do
                      if magpie health --live && may_have_peers; then misses=0; else misses=$((misses + 1)); fi
                      sleep 2
                    done >/dev/null 2>&1
          # A node without a quorum receives no new clients, and recovers without a restart. Unlike /readyz, this probe passes only once a
          # started node has caught up and votes, so rollouts and the disruption budget wait for that.
          readinessProbe:
            httpGet:
              path: /syncedz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          resources: {{- include "magpiemq.nodeResources" . | nindent 12 }}
          volumeMounts: {{- include "magpiemq.nodeMounts" . | nindent 12 }}
      volumes: {{- include "magpiemq.nodeVolumes" . | nindent 8 }}
  # Kubernetes refuses every change to these, so they have no labels with a version.
  volumeClaimTemplates:
    - metadata:
        name: {{ .Values.storage.claimPrefix }}
      spec: {{- include "magpiemq.nodeClaim" . | nindent 8 }}
{{- end }}
