# Adds the listener `devices` on port 8884, which accepts only clients with a certificate. Enable it in .env:
#   COMPOSE_FILE=docker-compose.yml:secure.yml:devices.yml
# The Common Name of a client's certificate is its user name. The other listeners keep their policies.
#
# Before the first start, install the server's certificate as secure.yml describes, and the CA that signs the client certificates:
#   install -m 644 your-ca.pem files/devices-ca.pem
# .env can set the variables that have no value below, as in:
#   MAGPIE_LISTENERS__DEVICES__TLS_CLIENT_CRL=/etc/magpie/files/revoked.pem

x-devices: &devices
  volumes: ["${TLS_DIR:-./tls}:/etc/magpie/tls:ro"]
  environment:
    MAGPIE_TLS_CERT: /etc/magpie/tls/tls.crt
    MAGPIE_TLS_KEY: /etc/magpie/tls/tls.key
    MAGPIE_AUTH__CERTIFICATE_NAME: ${MAGPIE_AUTH__CERTIFICATE_NAME:-cn}
    MAGPIE_LISTENERS__DEVICES__LISTEN: 0.0.0.0:8884
    MAGPIE_LISTENERS__DEVICES__TRANSPORT: tls
    MAGPIE_LISTENERS__DEVICES__PROXY_PROTOCOL: "true"
    MAGPIE_LISTENERS__DEVICES__AUTH: certificate
    MAGPIE_LISTENERS__DEVICES__TLS_CLIENT_CA: /etc/magpie/files/devices-ca.pem
    MAGPIE_LISTENERS__DEVICES__TLS_CLIENT_CRL:
    MAGPIE_LISTENERS__DEVICES__TLS_ALPN:
    MAGPIE_LISTENERS__DEVICES__TLS_RECORD_SIZE:
    MAGPIE_LISTENERS__DEVICES__MAX_CONNECTIONS:

services:
  node1: *devices
  node2: *devices
  node3: *devices
  node4: *devices
  node5: *devices
  balancer:
    environment:
      DEVICES_INSIDE: "8884"
    ports:
      - "${DEVICES_PORT:-8884}:8884"
