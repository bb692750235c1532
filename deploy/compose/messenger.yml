# The example messenger: the cluster of docker-compose.yml, the backend, and its page at http://127.0.0.1:8000.
#   docker compose -f messenger.yml up
# This is a trial, so it compiles a debug build, which is quick to make and slow to run. Set PROFILE=dist or NODE_IMAGE in .env for an
# optimized one. See docs/tutorials/compose.md.

x-node: &node
  # The debug build must not take the name of the optimized image.
  image: &image ${NODE_IMAGE:-magpiemq:messenger}
  depends_on:
    keys: {condition: service_completed_successfully}
    permissions: {condition: service_completed_successfully}
  volumes:
    # It has the limits of docs/guides/rate-limits.md#public-sign-up.
    - ../../docs/examples/messenger/magpie.toml:/etc/magpie/messenger.toml:ro
    - messenger-keys:/keys:ro
  # The paths of the keys in the configuration file are relative.
  working_dir: /keys
  environment:
    MAGPIE_CONFIG: ${MAGPIE_CONFIG:-/etc/magpie/messenger.toml}
    MAGPIE_ALLOW_ANONYMOUS: "false"
    MAGPIE_PUBLISH_CHECK__URL: ${MAGPIE_PUBLISH_CHECK__URL:-http://check:8002/check}
    JWT_AUDIENCE: ""
    # Twice the usual timeouts, for debug builds on a laptop.
    MAGPIE_CLUSTER__HEARTBEAT: ${MAGPIE_CLUSTER__HEARTBEAT:-400ms}

x-program: &program
  image: magpiemq-messenger:local
  pull_policy: never
  restart: unless-stopped
  # As process 1, Python would ignore SIGTERM.
  init: true
  depends_on:
    configure: {condition: service_completed_successfully}
  volumes: ["messenger-keys:/keys:ro", "messenger-database:/database"]

services:
  keys:
    image: magpiemq-messenger:local
    pull_policy: never
    build:
      context: ../..
      dockerfile: deploy/docker/messenger.Dockerfile
    command: [/messenger/generate-keys]
    network_mode: none
    volumes: ["messenger-keys:/keys"]

  node1:
    <<: *node
    extends: {file: services.yml, service: node1}
    build:
      context: ../..
      args:
        PROFILE: ${PROFILE:-dev}
  node2:
    <<: *node
    extends: {file: services.yml, service: node2}
  node3:
    <<: *node
    extends: {file: services.yml, service: node3}
  node4:
    <<: *node
    extends: {file: services.yml, service: node4}
  node5:
    <<: *node
    extends: {file: services.yml, service: node5}

  balancer:
    extends: {file: services.yml, service: "balancer-if-anonymous-${MAGPIE_ALLOW_ANONYMOUS:-true}"}
    depends_on:
      permissions: {condition: service_completed_successfully}

  permissions:
    extends: {file: services.yml, service: permissions}
    volumes:
      - ../../docs/examples/messenger/magpie.toml:/mounted/magpie.toml
      - ../../docs/examples/messenger/cluster.toml:/mounted/cluster.toml

  # It uses the API token, which the backend never sees.
  configure:
    extends: {file: services.yml, service: node}
    image: *image
    restart: "no"
    init: true
    healthcheck: {disable: true}
    depends_on: [node1, node2, node3, balancer]
    # The image declares a volume here, which would be left behind.
    tmpfs: [/var/lib/magpie]
    command: ctl --http balancer:9883 apply /cluster.toml --wait 3m
    environment:
      PUSH_SINK_URL: http://push:8001/
    working_dir: /keys
    volumes: ["../../docs/examples/messenger/cluster.toml:/cluster.toml:ro", "messenger-keys:/keys:ro"]

  backend:
    <<: *program
    command:
      - sh
      - -c
      - |
        echo "The messenger is running: open http://127.0.0.1:${PAGE_PORT:-8000}"
        [ "${NODE_IMAGE:-}${PROFILE:-dev}" != dev ] || echo "This trial uses a debug build. For measurements and production, set PROFILE=dist in .env."
        export BROKER_WEBSOCKET="$${BROKER_WEBSOCKET:-ws://127.0.0.1:${WS_PORT:-8083}/mqtt}"
        exec python /messenger/service.py
    environment:
      LISTEN: 0.0.0.0:8000
      ORIGIN: ${PAGE_ORIGIN:-}
      BROKER_API: http://balancer:9883
      BROKER_WEBSOCKET: ${PAGE_WEBSOCKET:-}
    ports: ["${PAGE_ADDRESS:-127.0.0.1}:${PAGE_PORT:-8000}:8000"]

  check:
    <<: *program
    command: [python, /messenger/check.py]
    environment:
      CHECK_LISTEN: 0.0.0.0:8002

  push:
    <<: *program
    command: [python, /messenger/push.py]
    environment:
      PUSH_LISTEN: 0.0.0.0:8001
      BROKER_API: http://balancer:9883

networks:
  link2: {internal: true}
  link3: {internal: true}
  link4: {internal: true}

volumes:
  node1-data:
  node2-data:
  node3-data:
  node4-data:
  node5-data:
  secrets:
  messenger-keys:
  messenger-database:
