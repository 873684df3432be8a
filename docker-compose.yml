# docker compose up --build --scale worker=4 --exit-code-from client
#
# Trains the file JOB in FOLDER, and writes the result to ./runs. See docs/containers.md#docker-compose.
name: paramserver

services:
  server:
    image: paramserver
    build:
      context: .
      additional_contexts: ["folder=${FOLDER:-./examples}"]
      args: [EXTRAS, PYTHON_VERSION]
    command: paramserver serve --listen 0.0.0.0:50051 --state state --address-file /tmp/ready
    healthcheck: { test: test -e /tmp/ready, start_period: 1m, start_interval: 1s }
    stop_grace_period: 11m # the last snapshot may take ten minutes
    ports: ["127.0.0.1:50051:50051"]
    volumes: ["key:/job/key", "state:/job/state"]
    tmpfs: /tmp
    init: true
    restart: unless-stopped
    attach: false # otherwise, a killed server or worker would end `up`

  worker:
    image: paramserver
    pull_policy: never
    command: paramserver work --server server:50051 --base folder
    user: root # the image then switches to the owner of FOLDER
    depends_on:
      server: { condition: service_healthy }
    volumes:
      - key:/job/key:ro
      - &folder { type: bind, source: "${FOLDER:-./examples}", target: /job/folder, read_only: true }
      - /job/cache
    init: true
    restart: unless-stopped
    attach: false

  client:
    image: paramserver
    pull_policy: never
    command: paramserver train "folder/${JOB:-digits.toml}" --server server:50051
    user: root
    depends_on:
      server: { condition: service_healthy }
    volumes:
      - key:/job/key:ro
      - *folder
      - ./runs:/job/runs
    init: true

volumes:
  key: # made by the server; all connections are encrypted with it
  state: # snapshots, from which a killed server continues
