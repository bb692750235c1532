# Three nodes behind a load balancer. In this directory:
#   cp -n .env.example .env  then set the secrets
#   docker-compose up        or: docker compose up
# MQTT clients connect to port 1883 of this host, browsers to ws://HOST:8083/mqtt. The dashboard is at http://127.0.0.1:9883/.
# For hourly backups, see backup.yml.
# Anonymous access is enabled. For authentication and TLS, see secure.yml. For the ulimits that many clients need, see limits.yml.

x-node: &node
  image: magpiemq:local
  build: &build
    context: ../..
    dockerfile: deploy/docker/Dockerfile
    args:
      BUILDER: ${BUILDER:-rust:1.95-slim-bookworm}
      PROFILE: ${PROFILE:-dist}
      MAGPIE_COMMIT: ${MAGPIE_COMMIT:-}
  restart: unless-stopped
  # Prevents a restart loop after the exit codes 71 and 72.
  entrypoint: [compose-entrypoint]
  command: [start]
  # On shutdown, a node first transfers its leaderships and drains its clients.
  stop_grace_period: 30s

x-node-environment: &node-environment
  MAGPIE_SEEDS: node1:7883,node2:7883,node3:7883
  MAGPIE_CLUSTER_ID: ${MAGPIE_CLUSTER_ID:-}
  MAGPIE_CLUSTER_SECRET: ${MAGPIE_CLUSTER_SECRET:?copy .env.example to .env and set the secret}
  MAGPIE_API_TOKEN: ${MAGPIE_API_TOKEN:?copy .env.example to .env and set the token}
  # Any client that reaches port 1883 may publish and subscribe. Do not expose this port to untrusted networks, or use secure.yml.
  MAGPIE_ALLOW_ANONYMOUS: "true"
  # With JWT authentication (MAGPIE_AUTH__JWKS), accept only tokens for this broker: the issuer may also serve other services.
  MAGPIE_AUTH__JWT_AUDIENCE: ${JWT_AUDIENCE:-mqtt}
  # The load balancer passes on client addresses by the PROXY protocol. Containers that bypass it use the plain listener.
  MAGPIE_PROXY_PROTOCOL: "true"
  MAGPIE_MQTT_PLAIN_LISTEN: 0.0.0.0:1884
  MAGPIE_WS_LISTEN: 0.0.0.0:8083

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *node-environment
      MAGPIE_NODE_NAME: node1
      MAGPIE_CLUSTER_ADVERTISE: node1:7883
    volumes: ["node1-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node1-1]}
      link2: {aliases: [node1-2]}
      link3: {aliases: [node1-3]}
      link4: {aliases: [node1-4]}

  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *node-environment
      MAGPIE_NODE_NAME: node2
      MAGPIE_CLUSTER_ADVERTISE: node2:7883
    volumes: ["node2-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node2-1]}
      link2: {aliases: [node2-2]}
      link3: {aliases: [node2-3]}
      link4: {aliases: [node2-4]}

  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *node-environment
      MAGPIE_NODE_NAME: node3
      MAGPIE_CLUSTER_ADVERTISE: node3:7883
    volumes: ["node3-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node3-1]}
      link2: {aliases: [node3-2]}
      link3: {aliases: [node3-3]}
      link4: {aliases: [node3-4]}

  balancer:
    image: magpiemq-haproxy:local
    build:
      context: ../docker
      dockerfile: haproxy.Dockerfile
    restart: unless-stopped
    networks: [default, link2, link3, link4]
    sysctls:
      # 64,000 source ports instead of 28,000.
      net.ipv4.ip_local_port_range: 1024 65535
    environment:
      MQTT_INSIDE: "1883"
      WEBSOCKET_INSIDE: "8083"
    volumes: ["./haproxy.cfg:/etc/haproxy/haproxy.cfg:ro"]
    ports:
      - "${MQTT_PORT:-1883}:1883"
      - "${WS_PORT:-8083}:8083"
      - "127.0.0.1:${HTTP_PORT:-9883}:9883"

# Each client takes one source port between the load balancer and its node. Every network adds a source address with its own ports.
networks:
  link2: {internal: true}
  link3: {internal: true}
  link4: {internal: true}

volumes:
  node1-data:
  node2-data:
  node3-data:
