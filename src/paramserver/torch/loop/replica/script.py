"""The script that calls `paramserver.torch.join`: what identifies it, and starting it again."""

from __future__ import annotations

import hashlib
import logging
import os
import sys
from pathlib import Path
from typing import NoReturn

from paramserver.launch.script.notes import NOTES_VARIABLE
from paramserver.launch.script.ranks import server_of_script
from paramserver.system.processes import start_again
from paramserver.torch.loop.replica.peers import FellBehind
from paramserver.torch.loop.replica.start_folder import STARTED_IN

log = logging.getLogger(__name__)


def _file() -> Path | None:
    """Return the main file of this program; None in a notebook or at the prompt."""
    name = getattr(sys.modules["__main__"], "__file__", None)
    return None if name is None or "ipykernel" in sys.modules else Path(STARTED_IN, name)


def _arguments() -> list[str]:
    return [each for each in sys.argv[1:] if not each.startswith(("--local-rank=", "--local_rank="))]


def find_server(shards: int) -> str:
    """Return the server that a launcher has named, or the one of this process's group; empty if there is none."""
    return server_of_script(str(_file() or "script"), _arguments(), shards)


def identity() -> dict[str, str]:
    """Return what must be equal in all processes of a run, by the names that an error would use."""
    file = _file()
    if file is None or not file.is_file():
        return {"script": "none"}
    text = file.read_bytes().replace(b"\r\n", b"\n")
    arguments = _arguments()
    return {
        "script": f"{file.name} ({hashlib.sha256(text).hexdigest()[:8]})",
        # Arguments may hold secrets, and everybody with the key can read a job.
        "command-line arguments": f"{len(arguments)} ({hashlib.sha256(repr(arguments).encode()).hexdigest()[:8]})",
    }


def restart(reason: str) -> NoReturn:
    """Replace this process with a new start of the same command.

    Raises:
        FellBehind: if there is no script or the system cannot do this.
    """
    if _file() is None:
        raise FellBehind(f"{reason}. Create the model again and call join, which continues from the current step")
    log.warning("%s: starting the script again, to join at the current step", reason)
    sys.stdout.flush()
    sys.stderr.flush()
    os.chdir(STARTED_IN)
    start_again(is_supervised=NOTES_VARIABLE in os.environ)
    raise FellBehind(f"{reason}. On this system, only `paramserver launch` can restart a script: start it again")
