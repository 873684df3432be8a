"""The state directory of a server that was not given one: a folder of the user's for its port or socket."""

from __future__ import annotations

import hashlib
import logging
import os
import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

from paramserver.system import disk
from paramserver.wire.errors import StateError
from paramserver.wire.tensors.partitions import ALONE, Place
from paramserver.wire.transport.address import port_of
from paramserver.wire.versions import MARKER_FILE

log = logging.getLogger(__name__)

_REMEDIES = "choose another folder with --state DIR, or save nothing with --no-state"


@contextmanager
def default_state(listen: str, place: Place, is_insecure: bool) -> Iterator[Path]:
    """Yield the state directory for a valid address, which may not exist yet. No other server gets it meanwhile.

    Raises:
        StateError: if it cannot be written, or another server has it.
    """
    home = os.environ.get("XDG_STATE_HOME", "")
    home = home if os.path.isabs(home) else os.path.expanduser("~/.local/state")
    path = Path(home, "paramserver", _folder_name(listen, place, is_insecure))
    if not path.is_absolute():
        raise StateError(f"the server cannot save its jobs, because you have no home folder: {_REMEDIES}")
    with ExitStack() as stack:
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            # A server that has jobs must start on a full disk too, so that some can be deleted.
            if not (path / MARKER_FILE).exists():
                with TemporaryFile(dir=path.parent, buffering=0) as probe:
                    probe.write(b"x")
            if listen.startswith("unix:") or port_of(listen):
                # Machines may share the home folder, and NFS locks files, but not directories.
                _lock(stack.enter_context(path.with_name(f".{path.name}.lock").open("ab")))
        except BlockingIOError:
            raise StateError(
                f"cannot listen on {listen}: the address is in use. If that server is on another machine with the same "
                f"home folder, it saves its jobs in {path}: {_REMEDIES}"
            ) from None
        except OSError as error:
            raise StateError(f"the server cannot save its jobs in {path}: {error.strerror}; {_REMEDIES}") from None
        yield path


def _lock(file: BinaryIO) -> None:
    try:
        disk.lock(file.fileno())
    except BlockingIOError:
        raise
    except OSError as error:
        # Some cluster file systems are mounted without locks.
        log.warning("%s cannot be locked: %s", file.name, error.strerror)


def _folder_name(listen: str, place: Place, is_insecure: bool) -> str:
    if listen.startswith("unix:"):
        socket = os.fsencode(os.path.realpath(listen.removeprefix("unix:")))
        name = f"socket-{hashlib.sha256(socket).hexdigest()[:12]}"
    elif port := port_of(listen):
        name = f"port-{port}"
    else:
        name = f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"
    if place != ALONE:
        name += f"-partition-{place.partition}-of-{place.partitions}"
    # Anybody can use an insecure server, so it must neither show other results nor queue jobs for a secure one.
    return f"{name}-insecure" if is_insecure else name
