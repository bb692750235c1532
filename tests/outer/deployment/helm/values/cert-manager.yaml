# Production on a cloud: certificates from cert-manager, a load balancer with the PROXY protocol, monitoring, and S3 by web identity.
replicas: 6
clusterId: 0123456789abcdef0123456789abcdef
zones: {spread: required}
listeners: {ws: true, mqtts: true, wss: true, https: true}
tls:
  certManager:
    issuerRef: {kind: ClusterIssuer, name: public}
    dnsNames: [mqtt.example.com]
clusterTls:
  certManager:
    issuerRef: {name: internal}
loadBalancer:
  enabled: true
  proxyProtocol: true
  annotations: {example.com/proxy-protocol: "*"}
  className: example.com/network
  sourceRanges: [192.0.2.0/24]
networkPolicy:
  apiClients:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  prometheusRule: {enabled: true, labels: {release: prometheus}}
resources:
  limits: {cpu: 2, memory: 4Gi}
settings:
  partitions: 24
  log_format: json
  allow_anonymous: false
  direct_filters: [live/#, 'a "quoted" <&> \ 까치/+']
  session: {session_expiry_max: 30d}
  cluster:
    sessions_max: 20000000
    retention:
      - {filter: telemetry/#, age: 1h}
      - {filter: logs/#, bytes: 1GiB}
backup:
  encryptTo:
    - age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p
    - age1lggyhqrw2nlhcxprm67z43rta597azn8gknawjehu9d9dl0jq3yqqvfafg
  s3: {url: s3://backups/magpie, region: eu-west-1}
  serviceAccount:
    create: true
    annotations: {example.com/role: backups}
