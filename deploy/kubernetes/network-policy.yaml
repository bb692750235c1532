# Only the nodes may reach the cluster port, and only labelled pods the API. Add a port for each additional listener.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: magpie
  labels: &labels
    app.kubernetes.io/name: magpie
spec:
  podSelector:
    matchLabels: *labels
  policyTypes:
    - Ingress
  ingress:
    - from:
        - podSelector:
            matchLabels: *labels
      ports:
        - port: 7883
    # Label the pods of backends in this namespace, or a whole other namespace, such as that of Prometheus.
    - from:
        - podSelector:
            matchLabels: &api-client
              magpiemq/api-client: "true"
        - namespaceSelector:
            matchLabels: *api-client
      ports:
        - port: 9883
    - ports:
        - port: 1883
        - port: 8083
        - port: 8084
        - port: 8883
