# Routes MQTT clients to ready nodes. Clients outside Kubernetes need the type LoadBalancer.
apiVersion: v1
kind: Service
metadata:
  name: magpie
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  selector: *labels
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
---
# The API, the dashboard and the metrics use plain HTTP: do not expose this service outside Kubernetes.
apiVersion: v1
kind: Service
metadata:
  name: magpie-http
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  selector: *labels
  ports:
    - name: http
      port: 9883
      targetPort: http
---
# Gives each node a DNS name before it is ready, because nodes become ready only after they have found each other.
apiVersion: v1
kind: Service
metadata:
  name: magpie-nodes
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
---
# Has a DNS record only while a pod is ready and not terminating. The preStop hook of the StatefulSet looks it up.
apiVersion: v1
kind: Service
metadata:
  name: magpie-ready
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  clusterIP: None
  selector: *labels
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
