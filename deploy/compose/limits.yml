# Sets the limit of open files. A node needs one for each client, and the load balancer two. Enable it in .env:
#   COMPOSE_FILE=docker-compose.yml:limits.yml
# Without this file, containers get the Docker daemon's hard limit: docker-compose exec node1 sh -c 'ulimit -Hn'
# It is optional because a container does not start if its host cannot grant the limit, as is common with rootless Docker.

x-limits: &limits
  ulimits:
    nofile:
      soft: ${OPEN_FILES:-1048576}
      hard: ${OPEN_FILES:-1048576}

services:
  node1: *limits
  node2: *limits
  node3: *limits
  node4: *limits
  node5: *limits
  balancer: *limits
