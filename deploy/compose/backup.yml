# Adds a full backup a week and an incremental one every hour. Create their directory and a key:
#   sudo install -d -o 10001 -m 700 /var/backups/magpie
#   docker-compose exec node1 magpie ctl api-key add backup --scope backup
# Then set these in .env, and run `docker-compose up -d`:
#   COMPOSE_FILE=docker-compose.yml:backup.yml
#   BACKUP_API_KEY=magpie_...
# With messenger.yml, name the image of the nodes too: NODE_IMAGE=magpiemq:messenger, unless you have your own.
# .env.example lists the other settings. See docs/guides/backup.md#schedule-backups.

services:
  backup:
    image: ${NODE_IMAGE:-magpiemq:local}
    pull_policy: never
    restart: unless-stopped
    depends_on: [balancer]
    # As process 1, the shell would ignore SIGTERM.
    init: true
    # The image's check is for nodes.
    healthcheck: {disable: true}
    # Takes a backup at the start and at every full hour, and retries after five minutes. A backup that hangs would block all later ones.
    entrypoint:
      - sh
      - -c
      - |
        while true; do
          if timeout 12h magpie "$$@"; then sleep $$((3600 - $$(date +%s) % 3600)); else sleep 300; fi
        done
      - sh
    command: >-
      ctl --http balancer:9883 backup ${BACKUP_DESTINATION:-/backups}
      --incremental --full-every ${BACKUP_FULL_EVERY:-7d} --keep ${BACKUPS_KEPT:-2} ${BACKUP_OPTIONS:-}
    environment:
      MAGPIE_API_TOKEN: ${BACKUP_API_KEY:?set it in .env to an API key of the scope backup}
      # These are passed on only if they are set.
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_REGION:
      AWS_ENDPOINT_URL:
      AWS_ALLOW_HTTP:
    # The image declares a volume here, which would be left behind.
    tmpfs: [/var/lib/magpie]
    # Not a named volume, which `docker-compose down --volumes` would delete along with the nodes' data.
    volumes: ["${BACKUP_DIR:-/var/backups/magpie}:/backups"]
