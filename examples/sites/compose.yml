# docker compose --file examples/sites/compose.yml up --build --exit-code-from client
#
# Two sites train job.toml. Each worker sees only its own folder, and the server and the client see no rows.
# The results appear in the folder `runs` of the repository. See docs/containers.md#workers-with-their-own-data.

name: paramserver-sites

services:
  server:
    extends: { file: ../../docker-compose.yml, service: server }
    ports: !reset []

  worker-key:
    extends: { file: ../../docker-compose.yml, service: worker-key }

  north:
    extends: { file: ../../docker-compose.yml, service: worker }
    command: [paramserver, work, --server, "server:50051", --site, folder, --name, north]
    # This replaces the folder that all workers share in docker-compose.yml.
    volumes: ["./north:/job/folder:ro"]

  south:
    extends: { file: ../../docker-compose.yml, service: worker }
    command: [paramserver, work, --server, "server:50051", --site, folder, --name, south]
    volumes: ["./south:/job/folder:ro"]

  client:
    extends: { file: ../../docker-compose.yml, service: client }
    command: [paramserver, train, job.toml, --server, "server:50051"]
    volumes:
      - ./job.toml:/job/job.toml:ro
      # An empty folder replaces the shared one.
      - { type: tmpfs, target: /job/folder }

volumes:
  key:
  state:
  worker-key:
