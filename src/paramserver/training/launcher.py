"""`paramserver run`: trains one job with the processes (ranks) that a launcher such as `srun` has started.

Rank 0 runs the server and the client. All ranks report to it, and it tells them which workers and further servers to
run, see `launch.ranks`. They find rank 0 and its key through the run directory, or through their environment.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from paramserver.client.defaults import complete
from paramserver.client.progress.terminal import Progress
from paramserver.launch.local.cluster import GRACE_S, START_S
from paramserver.launch.ranks import rendezvous
from paramserver.launch.ranks.environment import find_rank, number_in
from paramserver.launch.ranks.rank import Answer, Rank, describe
from paramserver.launch.ranks.roles import Member
from paramserver.launch.ranks.roster import Roster, wait_until
from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import with_versions
from paramserver.server.storage.repartition import check_divisible
from paramserver.system.new_files import atomically, make_private, write_text
from paramserver.system.owners import is_own_folder
from paramserver.training.directory.files import FAILURE, LOGS, RESULT, SERVERS, result_entry, writing
from paramserver.training.directory.run_directory import RunDirectory, check_usable
from paramserver.training.results.result import Result
from paramserver.training.runs.launched_run import LaunchedRun, Ranks
from paramserver.training.runs.same_job import finished_result, is_finished, open_run
from paramserver.training.settings.arguments import Arguments
from paramserver.training.train_call import check_model, warn_of_idle_workers
from paramserver.wire.errors import JobFailed, RequestError, RunInUse, Unreachable
from paramserver.wire.job.schema import Job
from paramserver.wire.security.keys import (
    FILE_VARIABLE,
    KEY_VARIABLE,
    RUN_VARIABLE,
    derive_key,
    ensure_signing_key,
    key_beside,
    new_key,
    write_key,
)
from paramserver.wire.transport.address import DEFAULT_PORT, address_fault, join_address, split_address
from paramserver.wire.transport.handshake import check_key
from paramserver.wire.transport.interfaces import any_host, own_hosts

#: How long a rank waits for rank 0 to start or to answer. Launchers may start it last.
PATIENCE_S = 300

#: Rank 0 deletes the error of an earlier attempt when it starts. An error that is still there after this time is new.
OLD_FAILURE_S = 20.0

#: How long rank 0 waits at the end until all ranks know about it.
_LINGER_S = 5.0

#: On a network disk, other machines may see a new file only after this time.
_NEW_FILE_S = 60.0

_ADDRESS = f"{LOGS}/server.address"

#: The addresses at which rank 0 listens for the other ranks, one on each line.
_RENDEZVOUS = f"{LOGS}/rendezvous.address"

#: Pause between two checks of the run directory. Hundreds of ranks may check it on the same disk.
_LOOK_S = 1.0


class Launch(NamedTuple):
    """What the launcher tells a process."""

    #: Counted from 0. Rank 0 runs the server.
    rank: int
    #: Number of ranks; 0 if it is unknown.
    world_size: int
    #: Address of the server if the launcher has chosen it; empty if the ranks find it through a shared directory.
    server: str = ""
    #: Address at which rank 0 listens for the other ranks; empty if `server` is.
    rendezvous: str = ""


def find_launch(environment: Mapping[str, str]) -> Launch:
    """Return the rank of this process and the world size.

    Raises:
        RequestError: if no launcher has started this process, or a variable is not a number.
    """
    if (given := find_rank(environment)) is None:
        raise RequestError(
            "no launcher has started this command: use srun, mpirun or torchrun, or set RANK to 0, 1, … and WORLD_SIZE "
            "to the number of processes. To train on this machine alone, use `paramserver train`"
        )
    if "SLURM_PROCID" in given.variables and not given.world_size and environment.get("SLURM_NTASKS", "1") != "1":
        raise RequestError(
            f"this is the batch script, and not one of its {environment['SLURM_NTASKS']} tasks: start the "
            "command with srun, as in `srun paramserver run JOB.toml DIR`"
        )
    return Launch(given.rank, given.world_size, *_addresses(environment))


def _addresses(environment: Mapping[str, str]) -> tuple[str, str]:
    """Return `Launch.server` and `Launch.rendezvous`.

    Without a shared directory, all ranks need a key in their environment.
    """
    host = environment.get("MASTER_ADDR")
    if not host or not any(map(environment.get, (RUN_VARIABLE, KEY_VARIABLE, FILE_VARIABLE))):
        return "", ""
    port = number_in(environment, "MASTER_PORT") or DEFAULT_PORT
    # torchrun uses MASTER_PORT itself.
    is_taken = environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    addresses = join_address(host, port + is_taken), join_address(host, port + 2)
    if fault := address_fault(addresses[1]):
        raise RequestError(f"MASTER_ADDR and MASTER_PORT + 2 give the address {addresses[1]!r}: {fault}")
    return addresses


def run_first_rank(
    job: Job, base: Path, path: Path, launch: Launch, server_per_machine: bool, progress: Progress | None
) -> Result:
    """Run rank 0: train with the other ranks. If `path` already holds this run, continue it.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if training failed.
    """
    arguments = Arguments.of_job(job, base)
    _check(arguments.in_this_process(), path, launch, server_per_machine)
    key, roster = _agreed_key(job) if launch.server else new_key(), Roster()
    with ExitStack() as stack:
        try:
            directory = stack.enter_context(open_run(path, arguments))
            assert isinstance(directory, RunDirectory)
            (path / FAILURE).unlink(missing_ok=True)
            port = stack.enter_context(rendezvous.serve(roster, _port(launch.rendezvous), key))
            _announce(path, port, key)
            result = finished_result(directory, arguments)
            if result is None:
                job, access = arguments.in_this_process(), arguments.access
                check_model(job, access)
                warn_of_idle_workers(job, launch.world_size)
                member, report = _member(path, launch, server_per_machine), partial(_report_directly, roster)
                with Rank(member, report, path, base, key, 1) as own:
                    # A rank that comes late gets no server, so wait longer for those that depend on the disk.
                    patience_s = START_S + _NEW_FILE_S * (server_per_machine and not launch.server)
                    ranks = Ranks(roster, own, launch.world_size, patience_s, _remedy(path, launch, port))
                    listen = join_address(any_host(), _port(launch.server))
                    with LaunchedRun(with_versions(job, access), directory, access, ranks) as training:
                        result = training.with_ranks(listen, key, server_per_machine, progress)
        except Exception as error:
            # Tell the other ranks, even if the disk is full. If another process has the run, leave its ranks alone.
            if not isinstance(error, RunInUse):
                with suppress(OSError):
                    (path / LOGS).mkdir(mode=0o700, parents=True, exist_ok=True)
                    write_text(path / FAILURE, str(error))
                _end(roster, path, launch, str(error) or repr(error))
            raise
        # After an interruption, nobody is told: the other ranks wait until rank 0 starts again.
        _end(roster, path, launch, "")
        return result


def _port(address: str) -> int:
    return split_address(address)[1] if address else 0


def _report_directly(roster: Roster, member: Member) -> Answer:
    return Answer(roster.report(member), "127.0.0.1", "127.0.0.1")


def _announce(path: Path, port: int, key: str) -> None:
    """Write the key and all addresses of this machine for ranks that see the run directory.

    A host name is not enough: it often resolves to an address that other machines cannot reach.
    """
    hosts = filter(None, [os.environ.get("MASTER_ADDR"), *own_hosts(), "127.0.0.1"])
    ensure_signing_key()
    with writing(path):
        if key:
            write_key(key_beside(path / _ADDRESS), key, replace=True)
        write_text(path / _RENDEZVOUS, "".join(f"{join_address(host, port)}\n" for host in hosts))


def _remedy(path: Path, launch: Launch, port: int) -> str:
    """Return what a rank needs in order to find rank 0."""
    if launch.server:
        return (
            f"Every rank needs the same key and job file, and must reach {launch.rendezvous} and {launch.server}: set "
            "MASTER_ADDR to an address of this machine that all others reach, and open these ports"
        )
    return (
        f"Every rank must see {path} on a shared disk, and reach port {port} of this machine. Without a shared disk, "
        f"or behind a firewall, set MASTER_ADDR, MASTER_PORT and {RUN_VARIABLE}, see docs/clusters.md"
    )


def _end(roster: Roster, path: Path, launch: Launch, failure: str) -> None:
    """Tell the ranks that the run is over, and remove what they needed to find it."""
    roster.end(failure)
    # Ranks that have not reported yet can read the outcome in the run directory, if they see it.
    ranks = {*roster.members(), *range(launch.world_size if launch.server else 0)} - {0}
    wait_until(lambda: roster.has_told(list(ranks)), timeout_s=_LINGER_S)
    for file in (key_beside(path / _ADDRESS), path / _RENDEZVOUS):
        with suppress(OSError):
            file.unlink()


def run_other_rank(job: Job, base: Path, path: Path, launch: Launch, server_per_machine: bool) -> None:
    """Run any other rank: keep the processes running that rank 0 asks for, until the job has ended.

    Raises:
        RequestError: if the job or the directory cannot be used.
        JobFailed: if rank 0 or a process of this rank has failed.
        Unreachable: if rank 0 does not answer for `PATIENCE_S` seconds.
    """
    old_failure, old_result, started = _read(path / FAILURE), _read(path / RESULT), time.monotonic()
    access = Access.unrestricted(base)
    # This loads the model, which takes time and memory that a rank seldom needs to spend.
    completed = cache(partial(complete, job, access))
    _check(job, path, launch, server_per_machine)
    with writing(path):
        make_private(path)
        (path / LOGS).mkdir(mode=0o700, exist_ok=True)
    key = _agreed_key(job) if launch.server else _key_in(path)

    def addresses() -> list[str]:
        return [each for each in (launch.rendezvous, *_read(path / _RENDEZVOUS).split()) if not address_fault(each)]

    def has_ended() -> bool:
        """Return whether the run directory says that the run is over. Rank 0 may end before this rank reports."""
        failure = _read(path / FAILURE)
        if failure and (failure != old_failure or time.monotonic() > started + OLD_FAILURE_S):
            raise JobFailed(f"rank 0 has failed: {failure}")
        is_stopped = result_entry(path, "status") == "stopped" and _read(path / RESULT) != old_result
        return is_stopped or (RunDirectory.is_done(path) and is_finished(path, completed()))

    member, is_checked = _member(path, launch, server_per_machine), False
    with Rank(member, rendezvous.Reporter(addresses, key), path, base, key, launch.world_size) as rank:
        try:
            while not wait_until(lambda: rank.is_over, rank.check, _LOOK_S):
                if rank.is_alone and has_ended():
                    return
                if rank.answer is None and rank.silent_s > OLD_FAILURE_S and not is_checked:
                    # Rank 0 may have refused the job, and be gone.
                    check_model(completed(), access)
                    is_checked = True
                if rank.is_alone and rank.silent_s > PATIENCE_S:
                    raise Unreachable(f"rank 0 has not answered for {PATIENCE_S} s: {_why_alone(path, addresses())}")
        except KeyboardInterrupt:
            # If rank 0 is interrupted too, it needs all servers for its last snapshot.
            wait_until(lambda: rank.is_alone or not rank.has_followers, timeout_s=GRACE_S)
            raise
        if rank.answer is not None and rank.answer.role.failure:
            raise JobFailed(f"rank 0 has failed: {rank.answer.role.failure}")


def _why_alone(path: Path, addresses: list[str]) -> str:
    if not addresses:
        return (
            f"it has not written {path / _RENDEZVOUS}. If the ranks do not share this directory, set MASTER_ADDR and "
            f"{RUN_VARIABLE}, see docs/clusters.md"
        )
    with suppress(RequestError):
        check_key(addresses[0])
        return f"this rank has tried {', '.join(addresses)}; is rank 0 running, or does a firewall block it?"
    return f"{addresses[0]} has a different key; all ranks need the same key and the same job file"


def _member(path: Path, launch: Launch, server_per_machine: bool) -> Member:
    """Describe this rank. A random name in the run directory shows which ranks share it."""
    member, file = describe(launch.rank), path / SERVERS / "disk"
    if not server_per_machine:
        return member
    with writing(path):
        file.parent.mkdir(mode=0o700, exist_ok=True)
        with atomically(file, replace=False) as new:
            new.write(os.urandom(16).hex().encode())
        return member.model_copy(update={"disk": file.read_text(encoding="utf-8")})


def _check(job: Job, path: Path, launch: Launch, server_per_machine: bool) -> None:
    """Refuse a job that rank 0 cannot train. Every rank checks this, so that none waits for a server in vain."""
    if server_per_machine:
        if not launch.world_size:
            raise RequestError("--server-per-machine must know how many ranks to wait for: set WORLD_SIZE")
        check_divisible(job, "--server-per-machine")
    elif job.server.partitions > 1:
        raise RequestError(
            f"server.partitions is {job.server.partitions}, but `paramserver run` starts one server: remove the key, "
            "and add --server-per-machine if you want several"
        )
    with suppress(OSError):
        check_usable(path)


def _agreed_key(job: Job) -> str:
    """Return the key of a run whose ranks share only the job file and their environment."""
    return os.environ.get(RUN_VARIABLE, "").strip() or derive_key(f"run {job.to_json()}")


def _key_in(path: Path) -> str:
    """Return `@FILE` for the key that rank 0 writes to the run directory."""
    # The owner of the directory chooses the key and the server, and could run any code here.
    if not all(is_own_folder(folder.stat()) for folder in (path, path / LOGS)):
        raise RequestError(f"run directory {path} belongs to another user; choose a new one")
    return f"@{key_beside(path / _ADDRESS).absolute()}"


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8")
    except OSError:
        return ""
