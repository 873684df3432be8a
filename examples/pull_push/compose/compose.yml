# docker compose --file examples/pull_push/compose/compose.yml up --build --scale worker=3 --exit-code-from client
#
# Each worker runs worker.py. The client creates the job, waits for its end, and prints the result.
# After an interruption, the same command continues. See docs/containers.md#pull-and-push.

name: paramserver-pull-push

services:
  server:
    extends: { file: ../../../docker-compose.yml, service: server }
    # The image gets the requirements.txt of this folder, if there is one.
    build: { additional_contexts: { folder: . } }
    ports: !reset []

  worker-key:
    extends: { file: ../../team/compose.yml, service: worker-key }

  worker:
    extends: { file: ../../../docker-compose.yml, service: worker }
    command: python folder/worker.py
    depends_on:
      worker-key: { condition: service_completed_successfully }
    # A worker exits when the job has ended, so only a crash needs a restart.
    restart: on-failure
    volumes: [".:/job/folder:ro", "worker-key:/job/key:ro"]

  client:
    extends: { file: ../../../docker-compose.yml, service: client }
    command: python folder/client.py
    volumes: [".:/job/folder:ro"]

volumes:
  key:
  state:
  worker-key:
