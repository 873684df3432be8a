"""`python -m paramserver.server`: `paramserver serve` with only the built-in methods."""

from paramserver.server.command import serve
from paramserver.wire.command_line import run_command

if __name__ == "__main__":
    run_command(serve)
