"""Finds or starts the server of a script whose processes (ranks) were started by torchrun, srun or mpirun.

Rank 0 runs the server, and writes its addresses and the key to the run directory. Ranks that do not see this directory
use `MASTER_ADDR`, and derive the same key from the user's key.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from paramserver.client.progress.advice import idle_processes
from paramserver.launch.ranks.environment import find_rank, number_in
from paramserver.launch.ranks.rank import key_text
from paramserver.launch.script.launcher import SERVER_VARIABLE, Launcher
from paramserver.launch.script.presence import Presence, keep_open
from paramserver.launch.script.run_server import ADDRESS, listen_at, run_directory
from paramserver.system.new_files import write_text
from paramserver.system.owners import is_own_file
from paramserver.wire.errors import RequestError, Unreachable
from paramserver.wire.logs import duration, warn_once
from paramserver.wire.security.keys import (
    KEY_VARIABLE,
    RUN_VARIABLE,
    derive_key,
    ensure_signing_key,
    key_beside,
    use_key_for,
)
from paramserver.wire.transport.address import DEFAULT_PORT, address_fault, join_address, split_address
from paramserver.wire.transport.handshake import check_key
from paramserver.wire.transport.interfaces import own_hosts

log = logging.getLogger(__name__)

#: How long a rank looks for the server, and after how long it says so.
PATIENCE_S, _NOTABLE_S = 300.0, 30.0

#: The server stays this long for a rank that has vanished. The rank may be starting its script again.
_VANISHED_S = 60.0

#: All addresses of the server, one on each line.
_ADDRESSES = "logs/server.addresses"


class Group(NamedTuple):
    """This process and the others that were started with it."""

    rank: int
    #: 0 if it is unknown.
    size: int
    is_on_one_machine: bool
    #: `MASTER_ADDR`, which may be empty, and the port that the server tries first.
    host: str
    port: int

    @property
    def name(self) -> str:
        """By which the server knows this rank."""
        return f"rank {self.rank}"

    @property
    def others(self) -> list[str]:
        """The names of the ranks that rank 0 has to wait for."""
        return [f"rank {rank}" for rank in range(1, self.size)]

    def listen(self, folder: Path) -> str:
        """Return where the server should listen."""
        return "127.0.0.1:0" if self.is_on_one_machine else listen_at(self.port, folder)


def find_group(environment: Mapping[str, str]) -> Group | None:
    """Return the group of this process; None if it was started alone.

    Raises:
        RequestError: if a variable is not a number.
    """
    found = find_rank(environment)
    # A batch script of Slurm has a rank, but runs only once.
    if found is None or ("SLURM_PROCID" in found.variables and "SLURM_STEP_NUM_TASKS" not in environment):
        return None
    # torchrun may start the script again, with more ranks.
    if found.world_size == 1 and "TORCHELASTIC_RUN_ID" not in environment:
        return None
    is_local = environment.get("LOCAL_WORLD_SIZE") == str(found.world_size)
    # PyTorch may use MASTER_PORT itself.
    port = number_in(environment, "MASTER_PORT") + 1 if "MASTER_PORT" in environment else DEFAULT_PORT
    host = "" if is_local else environment.get("MASTER_ADDR", "")
    return Group(found.rank, found.world_size, is_local, host, port if port <= 65535 else DEFAULT_PORT)


def key_for(script: str) -> str:
    """Return the key of a run, which is the same on all machines that have the same key of the user."""
    ensure_signing_key()
    return key_text(os.environ.get(RUN_VARIABLE, "").strip()) or derive_key(f"ranks of {Path(script).name}")


def announce(launcher: Launcher, group: Group, folder: Path) -> None:
    """Write the addresses of rank 0's server to the run directory."""
    hosts = ["127.0.0.1"] if group.is_on_one_machine else [group.host, *own_hosts(), "127.0.0.1"]
    port = split_address(launcher.address)[1]
    write_text(folder / _ADDRESSES, "".join(f"{join_address(host, port)}\n" for host in hosts if host))


def find_server(group: Group, folder: Path, script: str) -> tuple[str, str]:
    """Wait for the server of rank 0. Return its address and its key, which this process uses for it from now on.

    Raises:
        Unreachable: after `PATIENCE_S` seconds.
    """
    began, own_key, key_file = time.monotonic(), key_for(script), key_beside(folder.absolute() / ADDRESS)
    while True:
        key, addresses = own_key, [join_address(group.host, group.port)] if group.host else []
        with suppress(OSError):
            addresses = [*(folder / _ADDRESSES).read_text(encoding="utf-8").split(), *addresses]
            # Another user's key would make this process trust their server.
            if is_own_file(key_file):
                key = key_text(f"@{key_file}")
        addresses = [each for each in dict.fromkeys(addresses) if not address_fault(each)]
        for address in addresses:
            use_key_for(address, key)
            if keep_open(address, group.name, _VANISHED_S) is not None:
                return address, key
        if (waited_s := time.monotonic() - began) > _NOTABLE_S:
            why = f"{group.name} has not found the server of rank 0: {_why_not(folder, addresses)}"
            if waited_s > PATIENCE_S:
                raise Unreachable(why)
            warn_once(log, f"{why}. It waits up to {duration(PATIENCE_S)}")
        time.sleep(min(0.1 + waited_s / 10, 1.0))


def _why_not(folder: Path, addresses: list[str]) -> str:
    alone = f"If every rank is meant to train its own model, set {SERVER_VARIABLE} to an empty value"
    if not addresses:
        return (
            f"there is no {folder / _ADDRESSES}. All ranks need the same arguments, and either a working directory on "
            f"a shared disk, or MASTER_ADDR and the same {KEY_VARIABLE}. {alone}"
        )
    try:
        check_key(addresses[0])
    except RequestError:
        return f"{addresses[0]} has another key. Set {KEY_VARIABLE} to the same value for all ranks"
    return f"nothing answers at {', '.join(addresses)}. Is rank 0 running, or does a firewall block it? {alone}"


def server_of_script(script: str, arguments: list[str], shards: int) -> str:
    """Return the address of the server that `join` should use; empty if this process trains alone.

    On rank 0, this starts the server. The process then does not exit until the other ranks have finished.

    Raises:
        Unreachable: if a rank does not find the server.
    """
    if SERVER_VARIABLE in os.environ:
        return os.environ[SERVER_VARIABLE]
    if (group := find_group(os.environ)) is None:
        return ""
    folder = run_directory(script, arguments)
    if group.rank:
        return _follow(group, folder, script)
    launcher = _lead(group, folder, script)
    launcher.report_idle(idle_processes(group.size, shards))
    return launcher.address


@cache
def _follow(group: Group, folder: Path, script: str) -> str:
    address, _ = find_server(group, folder, script)
    atexit.register(Presence(address, group.name, _VANISHED_S).close)
    return address


@cache
def _lead(group: Group, folder: Path, script: str) -> Launcher:
    if any(folder.glob("state/loops/*.state")):
        log.warning("an unchanged script continues from the state in %s; to start again, delete this folder", folder)
    launcher = Launcher((), 0, folder, listen=group.listen(folder), key=key_for(script), name=group.name).__enter__()

    def end() -> None:
        try:
            # After an exception, torchrun or Slurm should learn of the failure at once.
            if not hasattr(sys, "last_value"):
                launcher.wait(group.others)
        finally:
            launcher.close()

    atexit.register(end)
    announce(launcher, group, folder)
    return launcher
