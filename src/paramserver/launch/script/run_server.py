"""The server of a launched script, and the run directory in which the same command finds its state again."""

from __future__ import annotations

import hashlib
import logging
import socket
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from paramserver.launch.local.cluster import GRACE_S, START_S
from paramserver.server.app import PORT_FILE
from paramserver.system.disk import lock_for_process
from paramserver.system.new_files import make_private
from paramserver.system.supervisor import LocalProcess, Supervisor
from paramserver.wire.errors import JobFailed, RequestError, RunInUse
from paramserver.wire.security.keys import key_beside, use_key_for, write_key
from paramserver.wire.transport.address import join_address, split_address
from paramserver.wire.transport.interfaces import any_host

log = logging.getLogger(__name__)

#: The file in a run directory that holds the address of its server.
ADDRESS = "logs/server.address"

_FOLDERS = ("logs", "state")

_POLL_S = 0.01


def run_directory(script: str, arguments: Sequence[str]) -> Path:
    """Return `runs/NAME` for a script or module, followed by a hash of its arguments if it has any."""
    name = Path(script).name.removesuffix(".py")
    return Path("runs", f"{name}-{hashlib.sha256(repr([*arguments]).encode()).hexdigest()[:8]}" if arguments else name)


def listen_at(port: int, folder: Path) -> str:
    """Return an address on all interfaces: with the run's earlier port, else with `port` if it is free, else any."""
    host = any_host()
    with suppress(OSError):
        if not (folder / "state" / PORT_FILE).exists():
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            socket.create_server((host, port), family=family, dualstack_ipv6=":" in host).close()
            return join_address(host, port)
    return join_address(host, 0)


class RunServer:
    """A server process that runs no code of the user. It is killed when the thread that started it ends.

    Args:
        folder: the run directory.
        listen: `host:port`.
        key: the only key that it accepts; empty: the user's key.
        restarts: maximum number of restarts.

    Raises:
        RunInUse: if another command has a server in this directory.
        RequestError: if the directory cannot be written.
        JobFailed: if the server does not start.
    """

    def __init__(self, folder: Path, listen: str, key: str, restarts: int) -> None:
        self._folder, self._key = folder, key
        self._supervisor = Supervisor(folder / "logs/supervisor.log", restarts)
        self._open_folder()
        file = folder / ADDRESS
        file.unlink(missing_ok=True)
        files = "--address-file", str(file), "--state", str(folder / "state")
        self._server = LocalProcess("server", file.parent, "paramserver.server", "--listen", listen, *files, key=key)
        #: Where this machine reaches the server, and where others do.
        self.address = self.advertised = ""
        try:
            self.advertised = self._wait_for(file)
        except BaseException:
            self.close()
            raise
        host, port = split_address(listen)[0], split_address(self.advertised)[1]
        # The processes look for a restarted server at the same address.
        self._server.arguments = ("--listen", join_address(host, port), *files)
        self.address = join_address("127.0.0.1" if host in ("::", "0.0.0.0") else host, port)
        use_key_for(self.address, key)

    def _open_folder(self) -> None:
        """Create the run directory if it is missing, and lock it."""
        try:
            for name in _FOLDERS:
                make_private(self._folder / name)
            self._lock = (self._folder / "lock").open("ab")
            try:
                # The workers of a DataLoader must not share the lock, because they may outlive us.
                lock_for_process(self._lock.fileno())
            except (BlockingIOError, PermissionError):
                self._lock.close()
                raise RunInUse(
                    f"another command trains the run in {self._folder}. To add processes to it, use "
                    f"`paramserver launch --server @{self._folder / ADDRESS} …`"
                ) from None
            if self._key:
                write_key(key_beside(self._folder / ADDRESS), self._key, replace=True)
        except OSError as error:
            raise RequestError(f"run directory {self._folder}: {error.strerror}") from None

    def _wait_for(self, file: Path) -> str:
        deadline = time.monotonic() + START_S
        while not file.exists():
            if not self._server.alive:
                raise JobFailed(self._server.exit_report())
            if time.monotonic() > deadline:
                raise JobFailed(f"the server has not started within {START_S:g} s; see {file.parent}")
            time.sleep(_POLL_S)
        return file.read_text(encoding="utf-8").strip()

    def check(self) -> None:
        """Restart the server if it has died or lost its directory. Call this often.

        Raises:
            JobFailed: if it has died too often.
        """
        if not all((self._folder / name).exists() for name in _FOLDERS):
            log.warning("files in %s are gone; the processes will save their state again", self._folder)
            self._server.process.kill()
            self._server.process.wait()
            self._lock.close()
            self._open_folder()
        if not self._supervisor.keep_running(self._server):
            raise JobFailed(self._server.exit_report())

    def close(self) -> None:
        """Stop the server, and release the directory."""
        process = self._server.process
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(GRACE_S)
        process.kill()
        process.wait()
        use_key_for(self.address, "")
        with suppress(OSError):
            key_beside(self._folder / ADDRESS).unlink()
        self._lock.close()
