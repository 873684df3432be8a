# docker compose --file examples/sites/compose.yml up --build --exit-code-from client
#
# Two sites train job.toml. Each worker sees only its own folder, and the server and the client see no rows.
# The results appear in the folder `runs` of the repository. See docs/containers.md#workers-with-their-own-data.

name: paramserver-sites

services:
  server:
    extends: { file: ../../docker-compose.yml, service: server }
    ports: !reset []

  # The sites get a key that can only compute.
  worker-key:
    extends: { file: ../team/compose.yml, service: worker-key }

  north:
    extends: { file: ../../docker-compose.yml, service: worker }
    command: paramserver work --server server:50051 --site folder --name north
    depends_on:
      worker-key: { condition: service_completed_successfully }
    # These replace the folder and the key that all workers share in docker-compose.yml.
    volumes: ["./north:/job/folder:ro", "worker-key:/job/key:ro"]

  south:
    extends: { file: ../../docker-compose.yml, service: worker }
    command: paramserver work --server server:50051 --site folder --name south
    depends_on:
      worker-key: { condition: service_completed_successfully }
    volumes: ["./south:/job/folder:ro", "worker-key:/job/key:ro"]

  client:
    extends: { file: ../../docker-compose.yml, service: client }
    command: paramserver train job.toml --server server:50051
    environment:
      RUN_AS_OWNER_OF: job.toml
    volumes:
      - ./job.toml:/job/job.toml:ro
      # An empty folder replaces the shared one.
      - { type: tmpfs, target: /job/folder }

volumes:
  key:
  state:
  worker-key:
