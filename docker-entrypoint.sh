#!/bin/sh
# Runs a command in the image. If the container starts as root, the command runs as the user on the host instead, so
# that it can read private data and that user owns the results. Compose does not know the user's id, so the id comes
# from a mounted folder. Under rootless Docker, the user's files belong to root, and the command stays root.
set -eu

if [ "$(id -u)" != 0 ]; then
    exec "$@"
fi

owner=$(stat --format %u:%g "${RUN_AS_OWNER_OF:-/job/folder}")
if mountpoint --quiet runs; then
    # Docker creates a missing folder for root.
    if [ "$(stat --format %u runs)" = 0 ]; then
        chown "$owner" runs
    fi
    owner=$(stat --format %u:%g runs)
fi
chown --recursive "$owner" /job/cache

# The key file belongs to the image's user, and the new user cannot read it.
if [ -z "${PARAMSERVER_KEY:-}" ] && [ -e "$PARAMSERVER_KEY_FILE" ]; then
    PARAMSERVER_KEY=$(cat "$PARAMSERVER_KEY_FILE")
    export PARAMSERVER_KEY
fi

# The image has no account for the new user.
export HOME=/tmp USER=paramserver XDG_CACHE_HOME=/job/cache
exec setpriv --reuid "${owner%:*}" --regid "${owner#*:}" --clear-groups --bounding-set -all --no-new-privs "$@"
