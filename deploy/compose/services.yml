# The nodes and the load balancer, which docker-compose.yml and messenger.yml both use.

services:
  # The common part of all nodes.
  node:
    extends: {file: node/settings.yml, service: settings}
    image: ${NODE_IMAGE:-magpiemq:local}
    # Compose would first look for our local images in a registry.
    pull_policy: never
    restart: unless-stopped
    # Prevents a restart loop after the exit codes 71 and 72.
    entrypoint: [compose-entrypoint]
    command: [start]
    # On shutdown, a node first transfers its leaderships and drains its clients.
    stop_grace_period: 30s
    environment:
      MAGPIE_DEFAULTS: /etc/magpie/compose-defaults.toml
      MAGPIE_SEEDS: node1:7883,node2:7883,node3:7883
      # The load balancer passes on client addresses by the PROXY protocol. Containers that bypass it use the plain listener.
      MAGPIE_PROXY_PROTOCOL: "true"
      MAGPIE_MQTT_PLAIN_LISTEN: 0.0.0.0:1884
      MAGPIE_WS_LISTEN: 0.0.0.0:8083
      ANONYMOUS_ADDRESS: ${ANONYMOUS_ADDRESS:-}
      # An older name of MAGPIE_AUTH__JWT_AUDIENCE.
      JWT_AUDIENCE: ${JWT_AUDIENCE:-}
    volumes:
      - ./node/magpie:/usr/local/sbin/magpie:ro
      - ./node/defaults.toml:/etc/magpie/compose-defaults.toml:ro
      - ./files:/etc/magpie/files:ro
      # A volume takes the permissions of its mount point, and a node may write to this one in the image of any release.
      - secrets:/var/tmp

  node1:
    extends: {service: node}
    # The other nodes use this image too.
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      args:
        BUILDER: ${BUILDER:-rust:1.95-slim-bookworm}
        PROFILE: ${PROFILE:-dist}
        MAGPIE_COMMIT: ${MAGPIE_COMMIT:-}
        NODE_IMAGE: ${NODE_IMAGE:-}
    hostname: node1
    environment:
      MAGPIE_NODE_NAME: node1
      MAGPIE_CLUSTER_ADVERTISE: node1:7883
    volumes: ["node1-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node1-1]}
      link2: {aliases: [node1-2]}
      link3: {aliases: [node1-3]}
      link4: {aliases: [node1-4]}

  node2:
    extends: {service: node}
    hostname: node2
    environment:
      MAGPIE_NODE_NAME: node2
      MAGPIE_CLUSTER_ADVERTISE: node2:7883
    volumes: ["node2-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node2-1]}
      link2: {aliases: [node2-2]}
      link3: {aliases: [node2-3]}
      link4: {aliases: [node2-4]}

  node3:
    extends: {service: node}
    hostname: node3
    environment:
      MAGPIE_NODE_NAME: node3
      MAGPIE_CLUSTER_ADVERTISE: node3:7883
    volumes: ["node3-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node3-1]}
      link2: {aliases: [node3-2]}
      link3: {aliases: [node3-3]}
      link4: {aliases: [node3-4]}

  # `./cluster grow` enables these two.
  node4:
    extends: {service: node}
    profiles: [five-nodes]
    hostname: node4
    environment:
      MAGPIE_NODE_NAME: node4
      MAGPIE_CLUSTER_ADVERTISE: node4:7883
    volumes: ["node4-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node4-1]}
      link2: {aliases: [node4-2]}
      link3: {aliases: [node4-3]}
      link4: {aliases: [node4-4]}

  node5:
    extends: {service: node}
    profiles: [five-nodes]
    hostname: node5
    environment:
      MAGPIE_NODE_NAME: node5
      MAGPIE_CLUSTER_ADVERTISE: node5:7883
    volumes: ["node5-data:/var/lib/magpie"]
    networks:
      default: {aliases: [node5-1]}
      link2: {aliases: [node5-2]}
      link3: {aliases: [node5-3]}
      link4: {aliases: [node5-4]}

  balancer:
    image: magpiemq-haproxy:local
    pull_policy: never
    build:
      context: ../docker
      dockerfile: haproxy.Dockerfile
    restart: unless-stopped
    networks: [default, link2, link3, link4]
    # HAProxy keeps looking up the nodes that do not run. Docker would forward these queries and log each failure, but with `ndots` it
    # answers names without a dot itself. Any other query stays inside the container.
    dns_opt: ["ndots:1"]
    dns: [127.0.0.1]
    sysctls:
      # 64,000 source ports instead of 28,000.
      net.ipv4.ip_local_port_range: 1024 65535
    environment:
      MQTT_INSIDE: "1883"
      WEBSOCKET_INSIDE: "8083"
      VANISHED_NODES_SCRIPT: /etc/haproxy/vanished-nodes.lua
    volumes: ["./haproxy.cfg:/etc/haproxy/haproxy.cfg:ro", "./vanished-nodes.lua:/etc/haproxy/vanished-nodes.lua:ro"]
    ports: ["127.0.0.1:${HTTP_PORT:-9883}:9883"]

  # The value of MAGPIE_ALLOW_ANONYMOUS selects one of these two, because Compose 1 has no conditions.
  balancer-if-anonymous-true:
    extends: {service: balancer}
    ports:
      - "${ANONYMOUS_ADDRESS:-127.0.0.1}:${MQTT_PORT:-1883}:1883"
      - "${ANONYMOUS_ADDRESS:-127.0.0.1}:${WS_PORT:-8083}:8083"

  balancer-if-anonymous-false:
    extends: {service: balancer}
    ports:
      - "${MQTT_PORT:-1883}:1883"
      - "${WS_PORT:-8083}:8083"

  # The containers run as other users than the owner of this clone. Under a umask such as 027, they could not read the files that they
  # mount from it. These files are in git and hold no secrets.
  permissions:
    image: magpiemq-haproxy:local
    pull_policy: never
    user: root
    network_mode: none
    # A read-only clone may be readable already.
    entrypoint: [sh, -c, "find /mounted -type f ! -perm -o=r -exec chmod a+rX {} + || true"]
    volumes:
      - ./haproxy.cfg:/mounted/haproxy.cfg
      - ./vanished-nodes.lua:/mounted/vanished-nodes.lua
      - ./node:/mounted/node
