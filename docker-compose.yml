# docker compose up --build --scale worker=4 --exit-code-from client
# JOB=own_loop.py docker compose up --build --scale worker=3 --exit-code-from client
# FOLDER=~/mine JOB=mine.toml docker compose up --build --scale worker=4 --exit-code-from client
#
# The results appear in ./runs. After an interruption, the same command continues. See docs/containers.md#docker-compose.
#
# --exit-code-from stops everything when an attached container ends. Only the client is attached, so workers and server
# may be killed. `docker compose logs` shows their output.

name: paramserver

x-folder: &folder { type: bind, source: "${FOLDER:-./examples}", target: /job/folder, read_only: true }
x-owner: &owner ./docker-compose.yml:/job/owner:ro

x-paramserver: &paramserver
  image: paramserver
  # The service `server` builds it.
  pull_policy: never
  init: true
  read_only: true
  tmpfs: [/tmp]
  # Every command runs as the owner of this file, who can then read private data and owns the results. Compose does not
  # know that user, and creates a missing ./runs for root. So a container starts as root, and changes the user itself.
  user: root
  entrypoint:
    - sh
    - -ec
    - |
      user=$$(stat -c %u owner) group=$$(stat -c %g owner)
      for volume in state key cache; do [ ! -w $$volume ] || chown -R $$user:$$group $$volume; done
      if [ -w runs ] && [ -O runs ]; then chown $$user:$$group runs; fi
      exec setpriv --reuid $$user --regid $$group --clear-groups --bounding-set -all "$$@"
    - entrypoint
  # For the entrypoint, for the init process that forwards signals, and for `exec`. The command has none of them.
  cap_add: [CHOWN, DAC_OVERRIDE, KILL, SETGID, SETPCAP, SETUID]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment: &environment
    # The server makes the key when it starts for the first time.
    PARAMSERVER_KEY_FILE: /job/key/key
    # The image has no account for the user.
    HOME: /tmp
    USER: paramserver
  # Limits for a shared machine:
  # cpus: 1.0
  # mem_limit: 1g

services:
  server:
    <<: *paramserver
    build:
      context: .
      additional_contexts: { folder: "${FOLDER:-./examples}" }
      args: { EXTRAS: "${EXTRAS:-all}" }
    attach: false
    command: [python, -m, paramserver.server, --listen, "0.0.0.0:50051", --state, state, --address-file, /tmp/address]
    restart: unless-stopped
    healthcheck:
      # The server writes this file when it has read its state. The port accepts connections earlier.
      test: [CMD, test, -e, /tmp/address]
      interval: 15s
      timeout: 5s
      retries: 3
      start_period: 20s
      start_interval: 1s
    # For clients on this machine, after: export PARAMSERVER_KEY=$(docker compose exec server paramserver key)
    ports: ["127.0.0.1:50051:50051"]
    volumes: [*owner, "key:/job/key", "state:/job/state"]

  worker:
    <<: *paramserver
    attach: false
    command: [python, -m, paramserver.worker, --server, "server:50051", --base, folder, --accept-code]
    restart: unless-stopped
    depends_on:
      worker-key: { condition: service_completed_successfully }
    # Each worker caches its shards in a volume of its own. In /tmp, they would take up memory.
    environment: { <<: *environment, XDG_CACHE_HOME: /job/cache }
    volumes: [*owner, "worker-key:/job/key:ro", *folder, /job/cache]

  # The code of a job can read its worker's key. This service creates a key that can only compute, and then exits.
  worker-key: &new-key
    <<: *paramserver
    attach: false
    command: [paramserver, key, add, workers, --role, worker, --replace, --file, state/key, --server, "server:50051"]
    restart: "no"
    depends_on:
      server: { condition: service_healthy }
    volumes: [*owner, "key:/job/key:ro", "worker-key:/job/state"]

  client:
    <<: *paramserver
    # JOB is a job file, or a script with its arguments. The folder is read-only, so the files that a script writes come
    # back to the working directory.
    command:
      - sh
      - -efc
      - |
        case $$0 in *.toml) exec paramserver train "folder/$$0" --server server:50051; esac
        mkdir -p "runs/$${0%%.py*}" && cd "runs/$${0%%.py*}"
        exec paramserver launch --server server:50051 /job/folder/$$0
      - ${JOB:-digits.toml}
    restart: "no"
    depends_on:
      server: { condition: service_healthy }
    volumes: [*owner, "key:/job/key:ro", *folder, "./runs:/job/runs"]

  # docker compose up --detach dashboard, then open the link that `docker compose logs dashboard` shows.
  dashboard:
    <<: *paramserver
    profiles: [dashboard]
    attach: false
    command: [paramserver, dashboard, --server, "server:50051", --listen, "0.0.0.0:8050"]
    restart: unless-stopped
    depends_on:
      viewer-key: { condition: service_completed_successfully }
    ports: ["127.0.0.1:8050:8050"]
    volumes: [*owner, "viewer-key:/job/key:ro"]

  # Makes a key with which the dashboard can only read, and exits.
  viewer-key:
    <<: *new-key
    profiles: [dashboard]
    command: [paramserver, key, add, dashboard, --role, viewer, --replace, --file, state/key, --server, "server:50051"]
    volumes: [*owner, "key:/job/key:ro", "viewer-key:/job/state"]

volumes:
  # The server's own key, which the client has too.
  key:
  # Snapshots: a restarted server continues its job.
  state:
  # The keys of the workers and of the dashboard.
  worker-key:
  viewer-key:
