# See docs/guides/install.md#helm. An unknown key is an error.

# The name of the StatefulSet, and the prefix of all other names. By default, the name of the release.
fullnameOverride: ""

image:
  # Required: the repository to which you pushed the image.
  repository: ""
  # By default, the chart's appVersion.
  tag: ""
  # Always, IfNotPresent or Never. By default, Kubernetes decides.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# At least 3. To scale down, see docs/guides/install.md#scaling-and-volumes.
replicas: 3

# Once the cluster runs, set its id from `magpie ctl status`. Empty volumes then cannot become a new cluster.
clusterId: ""

# A Secret that you create. The chart neither creates nor changes any Secret.
secret:
  # By default, the name of the StatefulSet.
  name: ""
  clusterSecretKey: cluster-secret
  apiTokenKey: api-token

# The contents of magpie.toml (docs/reference/configuration.md). A change triggers a rolling restart.
settings:
  cluster:
    # Queued messages per partition. This fits volumes of 20 GiB, and leaves 4 GiB for history and sinks.
    message_hold_bytes: 1GiB

# The volume of each node. To enlarge it later, see docs/guides/install.md#scaling-and-volumes.
storage:
  size: 20Gi
  # By default, the cluster's default class.
  className: ""

resources:
  requests:
    cpu: 500m
    memory: 1Gi

# Whether each node needs a host of its own: required, or preferred for a trial on fewer hosts.
separateHosts: required

zones:
  # Gives each node the zone of its host, and spreads the pods. Disable it in a single zone.
  enabled: true
  # preferred or required. The latter excludes every host without a zone label.
  spread: preferred

listeners:
  # Port 1883. If false, it is bound to loopback.
  mqtt: true
  # Port 8083.
  ws: false
  # Ports 8883, 8084 and, for the API, 9443. These need a certificate in `tls`.
  mqtts: false
  wss: false
  https: false

# The certificate of the listeners: set existingSecret or certManager.issuerRef. Nodes reload it when it is renewed.
tls:
  # A Secret with tls.crt and tls.key.
  existingSecret: ""
  certManager:
    # Such as {kind: ClusterIssuer, name: letsencrypt}.
    issuerRef: {}
    # Every host name that clients use.
    dnsNames: []
  # A Secret with ca.crt, the CAs that sign client certificates. It enables mTLS.
  clientCaSecret: ""

# TLS between nodes: set existingSecret or certManager.issuerRef. To enable it in a running cluster, first set settings.cluster_tls_mode
# to optional (docs/guides/tls.md#enable-tls-between-nodes).
clusterTls:
  # A Secret with tls.crt, tls.key and ca.crt. The certificate must name each pod, as in magpie-0.magpie-nodes.
  existingSecret: ""
  certManager:
    # An issuer that provides ca.crt, such as a CA issuer.
    issuerRef: {}

# The Service NAME-external, for clients outside Kubernetes. It never exposes the API.
loadBalancer:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # Some of mqtt, ws, mqtts and wss. By default, the enabled listeners with TLS or, if there are none, those without.
  listeners: []
  annotations: {}
  # Kubernetes refuses to change this while the Service exists.
  className: ""
  # CIDR networks that may connect. By default, all.
  sourceRanges: []
  # Local preserves client addresses, and saves a hop. The alternative is Cluster.
  externalTrafficPolicy: Local
  # Set it if and only if the load balancer sends the PROXY header. The Service NAME then offers only MQTT over TCP.
  proxyProtocol: false

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may reach the API and the metrics, besides pods and namespaces with the label magpiemq/api-client=true.
  apiClients: []

# These need the Prometheus Operator. `labels` are for the selectors of your Prometheus.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The alerts cover all clusters that a Prometheus scrapes, so enable them in one release only.
  prometheusRule:
    enabled: false
    labels: {}

# See docs/guides/backup.md#schedule-backups.
backup:
  enabled: true
  schedule: 0 * * * *
  # If false, every backup is a full one.
  incremental: true
  fullEvery: 7d
  # The number of full backups to keep, each with its incremental ones.
  keep: 2
  history: true
  # Recipients of age, such as age1...
  encryptTo: []
  # A job is ended after this time, since it blocks all later ones. It must exceed the duration of a full backup.
  deadlineSeconds: 43200
  # A Secret that you create, with an API key of the scope backup.
  apiKey:
    # By default, NAME-backup.
    secretName: ""
    key: api-key
  # The destination unless s3.url is set. `helm uninstall` keeps the claim.
  claim:
    existingClaim: ""
    size: 20Gi
    # Choose a class that survives the loss of the nodes' disks and zone.
    className: ""
  s3:
    # s3://BUCKET/PREFIX
    url: ""
    region: ""
    # For services other than AWS.
    endpoint: ""
    # Permits an http:// endpoint.
    allowHttp: false
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Not needed with web identity.
    existingSecret: ""
  # For web identity: name an existing ServiceAccount, or create one with an annotation such as eks.amazonaws.com/role-arn.
  serviceAccount:
    create: false
    name: ""
    annotations: {}
  resources:
    requests:
      cpu: 100m
      memory: 192Mi
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# Applies to the nodes and the backup job. If the platform assigns user ids, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Avoids changing the owner of every file at each start.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# These apply to the nodes' pods. Use the volumes for files that `settings` name, such as auth.jwt_secret_file.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
