# Three or five nodes behind a load balancer: `docker compose up`, or `docker-compose up`. See docs/guides/compose.md.
# MQTT clients connect to 127.0.0.1:1883, browsers to ws://127.0.0.1:8083/mqtt. The dashboard is at http://127.0.0.1:9883/.
# Settings go into .env (see .env.example), and ./cluster grows, shrinks, restarts and upgrades the cluster.
# Anonymous access is enabled, so only this machine can connect. For other machines, see secure.yml, which adds authentication and TLS.

x-after-permissions: &after-permissions
  depends_on:
    permissions: {condition: service_completed_successfully}

services:
  node1:
    <<: *after-permissions
    extends: {file: services.yml, service: node1}
  node2:
    <<: *after-permissions
    extends: {file: services.yml, service: node2}
  node3:
    <<: *after-permissions
    extends: {file: services.yml, service: node3}
  node4:
    <<: *after-permissions
    extends: {file: services.yml, service: node4}
  node5:
    <<: *after-permissions
    extends: {file: services.yml, service: node5}
  balancer:
    <<: *after-permissions
    extends: {file: services.yml, service: "balancer-if-anonymous-${MAGPIE_ALLOW_ANONYMOUS:-true}"}
  permissions:
    extends: {file: services.yml, service: permissions}

# Each client takes one source port between the load balancer and its node. Every network adds a source address with its own ports.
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
