# See docs/guides/kubernetes.md#helm. An unknown key is an error.

# Set it if the chart is a dependency: its objects are then named RELEASE-ALIAS. If false, the chart renders nothing.
# enabled: true

# The name of the StatefulSet, and the prefix of all other names. By default, the name of the release. Another name is another cluster.
fullnameOverride: ""

image:
  # Required: the repository to which you pushed the image.
  repository: ""
  # By default, the chart's appVersion. Quote a tag that looks like a number. A digest is written as TAG@sha256:DIGEST.
  tag: ""
  # Always, IfNotPresent or Never. By default, Kubernetes decides.
  pullPolicy: ""
  # Names of Secrets.
  pullSecrets: []

# At least 3, or 0 to stop the cluster. To scale down, see docs/guides/kubernetes.md#scaling-and-volumes.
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

# A Job that runs `magpie ctl apply` (docs/guides/apply.md#helm). It has the labels, annotations,
# placement and resources of `backup`.
apply:
  # The text of the file: use --set-file apply.file=cluster.toml. Without it, there is no Job.
  file: ""
  # A Secret whose keys are the variables that the file names.
  secretName: ""
  # Removes what the file's sections lack.
  prune: false
  # Permits changes that delete data. Set it only for the upgrade that needs it.
  confirm: false

# The volume of each node. To enlarge it later, see docs/guides/kubernetes.md#scaling-and-volumes.
storage:
  size: 20Gi
  # By default, the cluster's default class.
  className: ""
  # Claims are named PREFIX-NAME-0 and so on. It must begin with "data". A restore uses another, such as data2, to leave the old claims as they are.
  claimPrefix: data

# A node plans with its memory limit. Without limits.memory, a new installation is limited to its request, and an upgrade never adds a limit.
# See docs/guides/kubernetes.md#memory.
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

# [IPv6] in an IPv6-only cluster, or both families in the order of a dual-stack one. By default, nodes listen only on IPv4.
ipFamilies: []
# SingleStack, PreferDualStack or RequireDualStack. By default, it follows from ipFamilies.
ipFamilyPolicy: ""

listeners:
  # Port 1883. If false, it is bound to loopback.
  mqtt: true
  # Port 8083.
  ws: false
  # Ports 8883, 8084 and, for the API, 9443. These need a certificate in `tls`.
  mqtts: false
  wss: false
  https: false

# Further MQTT listeners, each with its own policy (docs/guides/kubernetes.md#named-listeners). A name has at most 15 characters.
extraListeners: {}
  # devices:
  #   port: 8884
  #   # tcp (the default), tls, ws or wss.
  #   transport: tls
  #   # A Secret with tls.crt and tls.key. By default, the certificate in `tls`.
  #   certificateSecret: ""
  #   # As in `tls`, which does not apply to this listener.
  #   clientCaSecret: ""
  #   clientCrlSecret: ""
  #   # The other keys of [listeners.NAME].
  #   settings: {auth: [certificate]}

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
  # A Secret with ca.crl, the revocation lists of those CAs. Nodes reload it when it changes.
  clientCrlSecret: ""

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
  # Some of mqtt, ws, mqtts, wss and the names in extraListeners. By default, those in `listeners` with TLS or, if there are none, those without.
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
  prometheusRule:
    enabled: false
    # The alerts cover all clusters that a Prometheus scrapes. Disable them in all releases but one; the others then add only their own limits.
    alerts: true
    # The age of the last backup at which MagpieBackupOld fires. 0 means two hours more than the longest gap in backup.schedule.
    backupMaxAgeSeconds: 0
    labels: {}

# See docs/guides/backup.md#schedule-backups.
backup:
  enabled: true
  schedule: 0 * * * *
  # If false, every backup is a full one.
  incremental: true
  fullEvery: 7d
  # The number of full backups to keep, each with its incremental ones, or `all`.
  keep: 2
  history: true
  # Writes each partition's history as a file of its own, four at a time. Allow 128Mi more memory with S3.
  perPartition: false
  # Recipients of age, such as age1...
  encryptTo: []
  # A job is ended after this time, since it blocks all later ones. It must exceed the duration of a full backup.
  deadlineSeconds: 43200
  # A Secret that you create, with an API key of the scope backup.
  apiKey:
    # By default, NAME-backup.
    secretName: ""
    key: api-key
  # The destination unless s3.url is set. Neither Helm nor Argo CD deletes the claim.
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

# A Job that fills the first node's empty claim. Follow docs/guides/kubernetes.md#restore. It has the S3 access, ServiceAccount, labels,
# annotations, variables and volumes of `backup`, and the resources and placement of the nodes.
restore:
  # Needs replicas: 0.
  enabled: false
  # s3://BUCKET/PREFIX, or a path; the claim of `backup` is at /backups. By default, the destination of `backup`.
  source: ""
  # The newest backup up to this time, such as 2026-12-29T17:00:00Z. By default, the newest.
  at: ""
  # The id of the cluster to restore, if the source has backups of several.
  cluster: ""
  # A Secret with the private key of encrypted backups.
  identity:
    secretName: ""
    key: identity
  # Claims of surviving nodes, such as data-magpie-1. They are only read.
  fromClaims: []
  # If false, fromClaims are the only sources.
  useBackup: true
  # Refuses claims that no host can mount together. Disable it if Helm may not read PersistentVolumes.
  checkVolumes: true
  # Leaves history in the backup, so that the first node's claim need not hold it all.
  stateOnly: false
  # After stateOnly, with the nodes running and `enabled: false`: a Job sends the history from the same source to them.
  history: false
  # Further arguments of magpie restore, such as [--partitions, 32, --replication-factor, 5, --resume-sessions].
  extraArgs: []

# Applies to the nodes and the jobs. If the platform assigns user ids, set runAsUser, runAsGroup and fsGroup to "".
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
