# On premises: only TLS, with client certificates; all Secrets under other names; S3 with access keys; every extra field of the pods.
fullnameOverride: broker
image: {tag: "1", pullPolicy: Always, pullSecrets: [pull]}
secret: {name: credentials, clusterSecretKey: cluster, apiTokenKey: token}
storage: {size: 100Gi, className: fast}
listeners: {mqtt: false, mqtts: true}
tls: {existingSecret: server, clientCaSecret: devices}
clusterTls: {existingSecret: peers}
loadBalancer: {enabled: true, type: NodePort, externalTrafficPolicy: Cluster}
settings:
  cluster_tls_mode: optional
  auth: {certificate_name: cn, jwt_secret_file: /etc/magpie/jwt/secret}
  cluster: {message_hold_bytes: null}
podLabels: {team: chat}
podAnnotations: {example.com/owner: chat}
priorityClassName: system-cluster-critical
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: dedicated, operator: Exists}]
extraEnv: [{name: MAGPIE_LOG_LEVEL, value: debug}]
extraVolumes: [{name: jwt, secret: {secretName: jwt}}]
extraVolumeMounts: [{name: jwt, mountPath: /etc/magpie/jwt}]
backup:
  history: false
  apiKey: {secretName: credentials, key: backup}
  s3: {url: s3://backups, endpoint: "http://storage:8333", allowHttp: true, existingSecret: s3}
  podLabels: {team: chat}
  podAnnotations: {example.com/owner: chat}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{key: dedicated, operator: Exists}]
  extraEnv: [{name: SSL_CERT_FILE, value: /etc/ca/ca.crt}]
  extraVolumes: [{name: ca, secret: {secretName: devices}}]
  extraVolumeMounts: [{name: ca, mountPath: /etc/ca}]
