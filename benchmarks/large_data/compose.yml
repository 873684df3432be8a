# Adds memory limits and an S3 server to docker-compose.yml and examples/s3/compose.yml. containers.py sets the variables.

x-image: &image
  image: ${COMPOSE_PROJECT_NAME}
  pull_policy: never
  restart: "no"

x-limited: &limited
  <<: *image
  mem_limit: ${MEMORY_BYTES}
  # This is the limit for memory and swap together.
  memswap_limit: ${MEMORY_BYTES}

services:
  server:
    <<: *limited
    ports: !reset []

  worker: *limited

  client:
    <<: *limited
    volumes: ["${SCRATCH}/runs:/job/runs"]

  s3:
    <<: *image
    # The entry point would switch to a user who cannot write to /store.
    entrypoint: []
    user: root
    command: [weed, server, -s3, -dir=/store, -ip=127.0.0.1, -ip.bind=0.0.0.0, -volume.max=100]
    environment: [AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_DEFAULT_REGION, AWS_ENDPOINT_URL]
    healthcheck:
      test: [CMD, bash, -c, ": < /dev/tcp/127.0.0.1/8333"]
      start_period: 120s
      start_interval: 1s
    volumes: ["${WEED}:/usr/local/bin/weed:ro", "${SCRATCH}/data:/data:ro", /store]
