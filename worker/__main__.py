"""`python -m paramserver.worker`: the same as `paramserver work`."""

from paramserver.wire.command_line import run_command
from paramserver.worker.command import work

if __name__ == "__main__":
    run_command(work)
