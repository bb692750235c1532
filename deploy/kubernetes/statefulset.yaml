apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: magpie
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  serviceName: magpie-nodes
  # Additional nodes join automatically. To scale down, see docs/guides/kubernetes.md.
  replicas: 3
  # A cluster forms, and regains a lost quorum, only if pods start without waiting for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: *labels
  template:
    metadata:
      labels: *labels
    spec:
      # Limits the wait of the preStop hook. The shutdown itself takes seconds.
      terminationGracePeriodSeconds: 86400
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Avoids changing the owner of every file at each start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: *labels
      # DoNotSchedule would exclude every host without a zone label.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: *labels
      containers:
        - name: magpie
          image: magpiemq:local
          env:
            - name: MAGPIE_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Kubernetes copies this label from the host since 1.35. Without it, the node has no zone.
            - name: MAGPIE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: MAGPIE_CLUSTER_ADVERTISE
              value: $(MAGPIE_NODE_NAME).magpie-nodes:7883
            # The nodes that form the cluster. Leave the list as it is when you add nodes.
            - name: MAGPIE_SEEDS
              value: magpie-0.magpie-nodes:7883,magpie-1.magpie-nodes:7883,magpie-2.magpie-nodes:7883
            - name: MAGPIE_CLUSTER_SECRET
              valueFrom:
                secretKeyRef:
                  name: magpie
                  key: cluster-secret
            - name: MAGPIE_API_TOKEN
              valueFrom:
                secretKeyRef:
                  name: magpie
                  key: api-token
            - name: MAGPIE_CONFIG
              value: /etc/magpie/config/magpie.toml
          ports:
            - name: mqtt
              containerPort: 1883
            - name: cluster
              containerPort: 7883
            - name: http
              containerPort: 9883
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
                    may_have_peers() { getent hosts magpie-ready || ! getent hosts kubernetes.default; }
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
          # Your overlay must set a memory limit: see docs/guides/kubernetes.md#memory. A default here could kill the nodes of an existing cluster.
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: data
              mountPath: /var/lib/magpie
            - name: config
              mountPath: /etc/magpie/config
      volumes:
        - name: config
          configMap:
            name: magpie
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 20Gi
