"""What `paramserver launch` does for programs and job files alike: it leads a run, or is one of its other ranks.

The ranks of a launcher such as `srun` find rank 0 and its key through the run directory, or through their environment.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from paramserver.launch.local.processes import START_TIMEOUT_S, wait_until
from paramserver.launch.ranks.command import Command
from paramserver.launch.ranks.environment import Group
from paramserver.launch.ranks.leader import Leader
from paramserver.launch.ranks.program import ProgramProcesses, show_output
from paramserver.launch.ranks.rank import Rank, describe
from paramserver.launch.ranks.rendezvous import Locate
from paramserver.launch.ranks.roles import Member
from paramserver.launch.ssh import start_hosts
from paramserver.system.new_files import make_private, write_text
from paramserver.system.owners import is_own_folder
from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.training.directory.files import LOGS_FOLDER, RESULT_FILE, read_text, result_entry, wrap_disk_errors
from paramserver.training.directory.run_directory import check_usable
from paramserver.wire.errors import JobFailed, RequestError, RunInUse, Unreachable
from paramserver.wire.job.schema import Job
from paramserver.wire.logs import warn_once
from paramserver.wire.security.keys import RUN_VARIABLE, derive_key, ensure_key_for_run, own_key, write_key
from paramserver.wire.transport.address import address_fault, is_loopback, join_address, port_of
from paramserver.wire.transport.handshake import check_key
from paramserver.wire.transport.interfaces import any_host
from paramserver.wire.versions import check_folder

log = logging.getLogger(__name__)

#: How long a rank waits for rank 0 to start or to answer. Launchers may start it last.
LEADER_TIMEOUT_S = 300

#: How long other ranks ignore a result or failure file that existed when they started. Rank 0 deletes stale files at
#: startup, so a file that is still there after this time is current.
STALE_OUTCOME_GRACE_S = 20.0

#: Files in the run directory: the server's address, the key, the addresses of the rendezvous, and rank 0's error.
ADDRESS_FILE, KEY_FILE = f"{LOGS_FOLDER}/server.address", f"{LOGS_FOLDER}/server.address.key"
_RENDEZVOUS_FILE, _FAILURE_FILE = f"{LOGS_FOLDER}/rendezvous.address", f"{LOGS_FOLDER}/failure.txt"
#: Has the `Group.launch_id` of the last leader. Only ranks with this id trust the result and the failure file.
_LAUNCH_FILE = f"{LOGS_FOLDER}/launch.txt"

#: Pause between two checks of the run directory. Hundreds of ranks may check it on the same disk.
_POLL_INTERVAL_S = 1.0

#: How long a new file on a network disk may take to become visible to other machines.
_FILE_VISIBILITY_DELAY_S = 60.0


class Launch(NamedTuple):
    """Where a run takes place. The fields are the options of the command."""

    run: Path
    #: None unless a launcher has started this process as one of several ranks.
    group: Group | None = None
    hosts: Sequence[str] = ()
    listen: str = ""
    #: Number of worker processes on each rank or host; 0: automatic.
    processes: int = 0
    restarts: int = MAX_RESTARTS
    server_per_machine: bool = False
    name: str = ""
    #: What the ranks run instead of workers, if the file is a program.
    command: Command | None = None
    #: The number of servers, unless `server_per_machine` is set.
    servers: int = 1

    @property
    def world_size(self) -> int:
        """The number of ranks; 0 if it is unknown."""
        return self.group.world_size if self.group else len(self.hosts) or 1

    @property
    def is_open(self) -> bool:
        """Whether the user has asked for a server to which other machines can be added."""
        return bool(self.listen) and not is_loopback(self.listen)

    @property
    def is_on_one_machine(self) -> bool:
        """Whether all ranks are known to run on this machine."""
        return (self.group or Group()).is_on_one_machine and not self.hosts

    @property
    def has_followers(self) -> bool:
        """Whether the ranks may have to run servers."""
        return self.server_per_machine or self.servers > 1

    def member(self) -> Member:
        """Describe this process as a rank."""
        group = self.group or Group()
        with wrap_disk_errors(self.run):
            folder = self.run if self.has_followers else None
            return describe(group.rank, self.processes, folder, group.launch_id)

    def new_rank(self, locate: Locate, base: Path, world_size: int) -> Rank:
        """Return the rank that this process runs."""
        member = self.member()
        program = None
        if self.command is not None:
            show = partial(show_output, self.run / LOGS_FOLDER)
            program = ProgramProcesses(self.command, member.rank, self.restarts, show)
        return Rank(member, locate, self.run, base, world_size, self.restarts, program, self.is_on_one_machine)

    def key(self, description: str) -> str:
        """Return the key of the run. The same command gets the same one, because other machines may wait for it.

        `description` is a text about the job or the program that is the same on all ranks.
        """
        ensure_key_for_run()
        if configured := os.environ.get(RUN_VARIABLE, "").strip():
            own_key()
            return read_text(Path(configured[1:])).strip() if configured.startswith("@") else configured
        if self.group and self.group.server:
            # Derive the key from the only thing that ranks without a shared disk have in common.
            return derive_key(f"run {self.name} {description}")
        return derive_key(f"run in {self.run.resolve()}")


@contextmanager
def lead_run(launch: Launch, key: str, base: Path) -> Iterator[Leader]:
    """Yield the run's leader, and tell the other ranks when the run ends. After an interruption, they keep waiting."""
    group = launch.group or Group()
    run = launch.run
    # Check before the block below, which records every error in the directory.
    check_folder(run)
    listen = launch.listen or join_address("127.0.0.1" if launch.is_on_one_machine else any_host(), _port(group.server))
    ranks = launch.world_size if launch.group or launch.hosts else 0
    # The servers of a program load no code.
    server_base = base if launch.command is None else None
    with Leader(run, key, listen, server_base, ranks, launch.restarts, group.launch_id) as leader:
        try:
            yield leader
        except Exception as error:
            # If another process has the run, leave its ranks alone.
            if launch.group and not isinstance(error, RunInUse):
                with suppress(OSError):
                    (run / LOGS_FOLDER).mkdir(mode=0o700, parents=True, exist_ok=True)
                    write_text(run / _FAILURE_FILE, str(error))
                    write_text(run / _LAUNCH_FILE, group.launch_id)
                leader.end(str(error) or repr(error))
            raise
        leader.end(waits=launch.group is not None)


def invite_ranks(leader: Leader, launch: Launch, base: Path) -> None:
    """Let the ranks find the leader, which must hold the run directory by now. Start its own rank, or its hosts."""
    group = launch.group or Group()
    run = launch.run
    for name in (KEY_FILE, _RENDEZVOUS_FILE):
        leader.stack.callback(_delete, run / name)
    _delete(run / _FAILURE_FILE)
    if leader.key:
        # `--server @FILE` and the other ranks look for the key beside the server's address.
        with wrap_disk_errors(run):
            write_key(run / KEY_FILE, leader.key, replace=True)
    if launch.group:
        with wrap_disk_errors(run):
            write_text(run / _LAUNCH_FILE, group.launch_id)
    if launch.hosts:
        start_hosts(leader, launch.hosts, run / LOGS_FOLDER, base, launch.processes, launch.restarts, launch.command)
    else:
        addresses = leader.listen_for_ranks(_port(group.rendezvous))
        with wrap_disk_errors(run):
            write_text(run / _RENDEZVOUS_FILE, "\n".join(addresses))
        local_rank = launch.new_rank(lambda: (addresses[-1:], leader.key), base, 1)
        leader.checks.append(leader.stack.enter_context(local_rank).check)
        leader.remedy = _connection_advice(launch)


def plan_servers(leader: Leader, launch: Launch) -> None:
    """Decide which ranks run the followers, if there are any. Call `invite_ranks` first."""
    if not launch.has_followers:
        return
    # A rank that comes late gets no server, so wait longer for those that depend on the disk.
    needs_disk = launch.group is not None and not launch.group.server
    timeout_s = START_TIMEOUT_S + _FILE_VISIBILITY_DELAY_S if needs_disk else START_TIMEOUT_S
    leader.divide(launch.member().machine, timeout_s, None if launch.server_per_machine else launch.servers)


def check_without_shared_disk(job: Job, run: Path) -> None:
    """Refuse a job whose servers must keep their state in the run directory."""
    if job.server.durability == "log" and job.train.mode != "sync":
        raise RequestError(
            f"server.durability is 'log', but the machines do not share {run}, so acknowledged gradients would be "
            "lost with a machine: put that folder on a shared disk, or leave out --server-per-machine and --servers"
        )


def follow(launch: Launch, agreed_key: str, base: Path, is_done: Callable[[], bool]) -> None:
    """Run a rank other than rank 0 until the run is over. `is_done` says whether the directory has this job's result.

    Raises:
        RequestError: if the directory cannot be used.
        JobFailed: if rank 0 or a process of this rank has failed.
        Unreachable: if rank 0 does not answer for `LEADER_TIMEOUT_S` seconds.
    """
    group = launch.group or Group()
    run = launch.run
    started = time.monotonic()
    old = {name: read_text(run / name) for name in (_FAILURE_FILE, RESULT_FILE)}
    with wrap_disk_errors(run):
        check_usable(run)
        make_private(run)
        (run / LOGS_FOLDER).mkdir(mode=0o700, exist_ok=True)
        # Refuse another user's directory: its owner controls the key and the server, and could run any code here.
        if not all(is_own_folder(folder.stat()) for folder in (run, run / LOGS_FOLDER)):
            raise RequestError(f"run directory {run} belongs to another user; choose a new one")

    def locate() -> tuple[list[str], str]:
        addresses = group.rendezvous, *read_text(run / _RENDEZVOUS_FILE).split()
        return [each for each in addresses if not address_fault(each)], read_text(run / KEY_FILE).strip() or agreed_key

    def has_ended() -> bool:
        """Return whether the run directory says that the run is over. Rank 0 may end before this rank reports."""
        outcome = {name: read_text(run / name) for name in old}
        if read_text(run / _LAUNCH_FILE) != group.launch_id:
            old.update(outcome)
            return False
        is_late = time.monotonic() > started + STALE_OUTCOME_GRACE_S
        if (failure := read_text(run / _FAILURE_FILE)) and (is_late or failure != old[_FAILURE_FILE]):
            raise JobFailed(f"rank 0 has failed: {failure}")
        if read_text(run / RESULT_FILE) != old[RESULT_FILE]:
            return result_entry(run, "status") in ("done", "stopped")
        # For a program, trust an old result only after the grace period, because a finished program is run again.
        return (is_late or launch.command is None) and result_entry(run, "status") == "done" and is_done()

    with launch.new_rank(locate, base, group.world_size) as rank:
        while not wait_until(lambda: rank.is_over, rank.check, _POLL_INTERVAL_S):
            if rank.is_alone and has_ended():
                return
            if rank.is_alone and rank.silent_s > LEADER_TIMEOUT_S:
                raise Unreachable(
                    f"rank 0 has not answered for {LEADER_TIMEOUT_S} s: {_unreachable_reason(launch, locate()[0])}"
                )
            if rank.answer is None and rank.silent_s > 2 * STALE_OUTCOME_GRACE_S:
                warn_once(log, f"rank {group.rank} has not found rank 0 yet. {_connection_advice(launch)}")
        if rank.answer is not None and rank.answer.role.failure:
            raise JobFailed(f"rank 0 has failed: {rank.answer.role.failure}")


def _connection_advice(launch: Launch) -> str:
    """Return what a rank needs in order to find rank 0."""
    if launch.group and launch.group.server:
        return (
            f"Every rank needs the same key and command, and must reach {launch.group.rendezvous} and "
            f"{launch.group.server}: set MASTER_ADDR to an address of rank 0 that all reach, and open these ports"
        )
    return (
        f"Every rank must see {launch.run} on a shared disk, and reach the machine of rank 0. Without a shared disk, "
        f"or behind a firewall, set MASTER_ADDR, MASTER_PORT and {RUN_VARIABLE}, see docs/machines.md"
    )


def _unreachable_reason(launch: Launch, addresses: list[str]) -> str:
    try:
        for address in addresses[:1]:
            check_key(address)
    except RequestError:
        return f"{addresses[0]} has a different key. {_connection_advice(launch)}"
    return f"it has ended, or cannot be reached. {_connection_advice(launch)}"


def _port(address: str) -> int:
    return port_of(address) if address else 0


def _delete(file: Path) -> None:
    with suppress(OSError):
        file.unlink()
