# Adds authentication and TLS to docker-compose.yml. Enable it in .env:
#   COMPOSE_FILE=docker-compose.yml:secure.yml
# The host then serves MQTT over TLS on port 8883 and over secure WebSocket on 8084. Anonymous clients are refused,
# and ports 1883 and 8083 serve nothing.
#
# Before the first start, install a certificate for this host's name, readable by the nodes (uid 10001):
#   mkdir -p tls && cp your.crt tls/tls.crt && cp your.key tls/tls.key && sudo chown -R 10001 tls
# After the start, add users and ACL rules from a file (docs/guides/apply.md#compose), or one by one:
#   docker-compose exec node1 magpie ctl user add anna
#   docker-compose exec node1 magpie ctl acl add allow all 'home/#' --user anna
# Nodes notice a renewed certificate within a minute. To reload it at once, run the line below.
# `docker-compose kill -s HUP` would keep the containers from starting after a reboot.
#   for node in $(docker-compose ps --services --filter status=running | grep node); do docker-compose exec -T $node sh -c 'kill -HUP 1'; done

x-secure: &secure
  volumes: ["${TLS_DIR:-./tls}:/etc/magpie/tls:ro"]
  environment:
    MAGPIE_ALLOW_ANONYMOUS: "false"
    MAGPIE_MQTTS_LISTEN: 0.0.0.0:8883
    MAGPIE_WSS_LISTEN: 0.0.0.0:8084
    MAGPIE_TLS_CERT: /etc/magpie/tls/tls.crt
    MAGPIE_TLS_KEY: /etc/magpie/tls/tls.key

services:
  node1: *secure
  node2: *secure
  node3: *secure
  node4: *secure
  node5: *secure
  balancer:
    environment:
      MQTT_INSIDE: "8883"
      WEBSOCKET_INSIDE: "8084"
    ports:
      - "${MQTTS_PORT:-8883}:8883"
      - "${WSS_PORT:-8084}:8084"
