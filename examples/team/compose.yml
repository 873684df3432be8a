# Adds keys with fewer rights, workers that accept a job's code, and the dashboard to docker-compose.yml:
#
#   export COMPOSE_FILE=docker-compose.yml:examples/team/compose.yml
#   JOB=huber.toml docker compose up --build --scale worker=3 --exit-code-from client
#
# See docs/containers.md#for-a-team.

services:
  server:
    build:
      args: ["EXTRAS=${EXTRAS:-all}"]

  worker:
    command: paramserver work --server server:50051 --base folder --accept-code
    depends_on:
      worker-key: { condition: service_completed_successfully }
    # A job's code can read its worker's key, so this one replaces the server's.
    volumes: ["worker-key:/job/key:ro"]
    read_only: true
    tmpfs: /tmp

  # `docker compose logs dashboard` shows the link.
  dashboard:
    image: paramserver
    pull_policy: never
    command: paramserver dashboard --server server:50051 --listen 0.0.0.0:8050
    depends_on:
      viewer-key: { condition: service_completed_successfully }
    ports: ["127.0.0.1:8050:8050"]
    volumes: ["viewer-key:/job/key:ro"]
    init: true
    restart: unless-stopped
    attach: false

  # Makes a key that can only compute, and exits.
  worker-key:
    image: paramserver
    pull_policy: never
    command: paramserver key add workers --role worker --replace --file state/key --server server:50051
    depends_on:
      server: { condition: service_healthy }
    volumes: ["key:/job/key:ro", "worker-key:/job/state"]
    attach: false

  # Makes a key that can only read, and exits.
  viewer-key:
    image: paramserver
    pull_policy: never
    command: paramserver key add dashboard --role viewer --replace --file state/key --server server:50051
    depends_on:
      server: { condition: service_healthy }
    volumes: ["key:/job/key:ro", "viewer-key:/job/state"]
    attach: false

volumes:
  worker-key:
  viewer-key:
