# Adds memory limits to docker-compose.yml, and lets several servers run. model_containers.py sets the variables.

x-limited: &limited
  image: ${COMPOSE_PROJECT_NAME}
  pull_policy: never
  restart: "no"
  mem_limit: ${MEMORY_BYTES}
  # This is the limit for memory and swap together.
  memswap_limit: ${MEMORY_BYTES}

services:
  server:
    <<: *limited
    mem_limit: ${SERVER_MEMORY_BYTES}
    memswap_limit: ${SERVER_MEMORY_BYTES}
    # Each container gets a state volume of its own.
    volumes: [/job/state]

  worker: *limited

  # The runs are in the job's folder, so that workers can read the model from which the next day starts.
  client:
    <<: *limited
    volumes: ["${FOLDER}/runs:/job/runs"]
