"""Runs a server and workers on a Ray cluster. This needs the extra `ray`.

One Ray actor runs the server, and the others are ranks, see `launch.ranks`: each reserves the cores and GPUs of one
computing process, and those of a node share a worker. If a node is lost, Ray restarts its actors on another one. The
server's address can therefore change, so clients and ranks get it from the server's actor.
"""

from __future__ import annotations

import hashlib
import logging
import os
import shutil
import sys
import tempfile
import threading
import time
import uuid
import warnings
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, Self

from paramserver.client.connection.client import Client
from paramserver.launch.local.cluster import GRACE_S, START_S, LocalCluster, Others, check_counts
from paramserver.launch.ranks.rank import Answer, Rank, describe, worker_name
from paramserver.launch.ranks.roles import Member, plan_followers
from paramserver.launch.ranks.roster import Roster, ServerLost, wait_until
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import method_loader
from paramserver.models.loading.user_code import check_may_start
from paramserver.server.resize import resize
from paramserver.server.storage.state_directory import folders_of
from paramserver.system import disk
from paramserver.wire.errors import ParamserverError, RequestError, Unreachable
from paramserver.wire.security.keys import KEY_VARIABLE, new_key, use_key_for
from paramserver.wire.tensors.partitions import Place
from paramserver.wire.transport.address import join_address, split_address
from paramserver.wire.transport.interfaces import any_host

log = logging.getLogger(__name__)

#: How long a server on a new node waits for the lock of its directory. On a network disk, the lock of a lost node
#: remains for a minute or two.
LOCK_S = 150.0

#: A resource that only Ray's head node has. An actor that reserves a tiny share of it runs there.
_ON_HEAD = {"node:__internal_head__": 0.001}

#: After a node is lost, the servers wait this long for ranks that Ray starts again.
_RESTART_S = 3.0

#: Interval at which Ray is polled for lost nodes.
_NODES_S = 1.0

_POLL_S = 0.1


class RayCluster:
    """A context manager that runs a server and workers on a Ray cluster, and stops them at the end.

    Example::

        ray.init(runtime_env={"working_dir": "."})
        with ps.RayCluster(workers=32) as cluster:
            result = ps.train("mlp", "train.csv", server=cluster)

    If a node is lost, training continues, and Ray restarts the lost workers on other nodes. Call the object to get the
    current address of the server.

    Args:
        workers: number of computing processes. Those on a node share one worker, which sends the sum of their
            gradients. If Ray does not have room for all, training starts with fewer, and the others join later.
        state: directory for the server's snapshots and log, on a disk that all nodes share. The server can then
            run on any node, and continues on another one if its node is lost. By default, it runs on Ray's head node.
        base: directory on the nodes that relative paths of jobs start from; by default the `working_dir` that Ray
            has sent there.
        cpus: CPU cores that Ray reserves for each computing process.
        gpus: GPUs that Ray reserves for each computing process.
        server_per_machine: divide the parameters over a server on every node, so that no link carries more than the
            others. Without `state`, a job then survives the loss of a node only if `train` has a run directory.

    Raises:
        RequestError: if Ray is not installed, or `workers` is out of range.
        JobFailed: on entry, if the server does not start.
    """

    def __init__(
        self,
        workers: int,
        state: str | Path | None = None,
        base: str | Path = ".",
        cpus: float = 1,
        gpus: float = 0,
        server_per_machine: bool = False,
    ) -> None:
        check_may_start("RayCluster()")
        check_counts(workers)
        try:
            self._ray = import_module("ray")
        except ImportError:
            raise RequestError("RayCluster needs Ray: pip install 'paramserver[ray]'") from None
        self._count, self._state, self._base = workers, state, str(base)
        self._cpus, self._gpus = cpus, gpus
        self._server_per_machine = server_per_machine
        #: The number of servers; set on entry. `train` uses it as `server.partitions`.
        self.servers = 1
        self._server: Any = None
        self._workers: list[Any] = []
        #: The only key that the server accepts; set on entry. Programs in other terminals need it as PARAMSERVER_KEY.
        self.key = ""
        self._addresses: set[str] = set()
        #: Each worker's pending `work` call, which returns when the server has been stopped.
        self._runs: list[Any] = []

    def __call__(self) -> str:
        """Return the current address of the server. This waits while the servers start again."""
        if self._server is None:
            raise RequestError("this RayCluster does not run: use it in a `with` statement")
        while not (address := str(_result(self._server.address.remote()))):
            self._check_ranks()
        self._addresses.add(address)
        use_key_for(address, self.key)
        return address

    def __enter__(self) -> Self:
        if not self._ray.is_initialized():
            self._ray.init()
        forever = {"max_restarts": -1, "max_task_retries": -1}
        nodes = [node for node in self._ray.nodes() if node["Alive"]]
        if self._state is None:
            folder, where = Path(tempfile.gettempdir(), f"paramserver-{uuid.uuid4().hex}"), {"resources": _ON_HEAD}
            home = next((node for node in nodes if _ON_HEAD.keys() <= node["Resources"].keys()), None)
        else:
            home = max(nodes, key=lambda node: node["Resources"].get("CPU", 0))
            folder, where = Path(self._state).absolute(), _preferably_on(home)
        if self._server_per_machine:
            usable = [node for node in nodes if self._has_room(node["Resources"])]
            self.servers = max(min(len(usable), self._count) + (home not in usable), 1)
        # The server reserves no CPU, so that it finds room on a full cluster after its node is lost.
        server = self._ray.remote(_Server).options(num_cpus=0, **where, **forever)
        worker = self._ray.remote(_Worker).options(
            num_cpus=self._cpus, num_gpus=self._gpus, scheduling_strategy="SPREAD", **forever
        )
        try:
            # Other programs on the cluster can read the arguments of actors, so the user's own key is not passed.
            self.key = new_key()
            setup = _Setup(self.key, folder, self._state is None, self._base, self._count, self.servers)
            self._server = server.remote(setup)
            self._workers = [worker.remote(setup) for _ in range(self._count)]
            self._runs = [each.work.remote(self._server, number) for number, each in enumerate(self._workers)]
            self._wait_for_workers()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def _has_room(self, resources: dict[str, float]) -> bool:
        return resources.get("CPU", 0) >= self._cpus and resources.get("GPU", 0) >= self._gpus

    def _check_ranks(self) -> None:
        """Pause briefly, and raise the error of a rank that has ended with one."""
        ended, _ = self._ray.wait(self._runs, timeout=_POLL_S)
        for run in ended:
            _result(run)

    def _wait_for_workers(self) -> None:
        """Wait up to `START_S` seconds for all workers to join, so that the first one does not read all the data.

        Raises:
            ParamserverError: if a rank ends with an error.
        """

        def have_joined() -> bool:
            _, names = _result(self._server.ranks.remote())
            return {worker.name for worker in client.status().workers}.issuperset(names)

        with Client(self) as client:
            wait_until(have_joined, self._check_ranks, START_S)
        if (started := _result(self._server.ranks.remote())[0]) < self._count:
            log.warning(
                "%d of %d workers have started; the others join as soon as Ray has room for them, see `ray status`",
                started,
                self._count,
            )

    def _stop(self) -> None:
        while self._addresses:
            use_key_for(self._addresses.pop(), "")
        server, self._server = self._server, None
        if server is None:
            return
        try:
            self._ray.get(server.stop.remote(), timeout=3 * GRACE_S)
            # Ray reports an error for each worker that is killed during a call.
            self._ray.wait(self._runs, num_returns=len(self._runs), timeout=2 * GRACE_S)
        except self._ray.exceptions.RayError as error:
            log.warning("the server on Ray was killed, because it did not stop: %s", error)
        for actor in (*self._workers, server):
            self._ray.kill(actor)
        self._workers, self._runs = [], []


def _preferably_on(node: dict[str, Any]) -> dict[str, Any]:
    """Return the options that place an actor on a node, or on another one if that is lost."""
    strategies = import_module("ray.util.scheduling_strategies")
    # Ray ignores the strategy of an actor that reserves nothing, so reserve one byte.
    return {"scheduling_strategy": strategies.NodeAffinitySchedulingStrategy(node["NodeID"], soft=True), "memory": 1}


class _Setup(NamedTuple):
    """The settings that all actors of a cluster share."""

    key: str
    #: Directory for the states of the servers and for the logs.
    folder: Path
    #: Whether each node has its own folder, which is deleted at the end.
    is_temporary: bool
    base: str
    ranks: int
    servers: int

    def prepare(self) -> None:
        """Make the folder, and let this process use the key.

        Raises:
            RequestError: if the folder cannot be made.
        """
        os.environ[KEY_VARIABLE] = self.key
        try:
            # Created separately: as a mere parent of `logs`, the folder would be open to other users.
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            (self.folder / "logs").mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise RequestError(f"state directory {self.folder}: {error.strerror}") from None

    def clean_up(self) -> None:
        """Delete the folder if it is temporary."""
        if self.is_temporary:
            shutil.rmtree(self.folder, ignore_errors=True)


class _Server:
    """An actor that keeps the coordinator running and holds the roster. Slow work runs in a thread."""

    def __init__(self, setup: _Setup) -> None:
        ray = import_module("ray")
        context = ray.get_runtime_context()
        self._node, self._host = context.get_node_id(), ray.util.get_node_ip_address()
        self._setup, self._roster = setup, Roster()
        #: The coordinator's port; 0 while the servers start.
        self._port = 0
        self._error: Exception | None = None
        self._is_stopped = False
        self._asked_at = time.monotonic()
        # Ray would warn the user of a deprecated call that it makes itself.
        with warnings.catch_warnings(record=True):
            is_restarted = context.was_current_actor_reconstructed
        self._thread = threading.Thread(target=self._run, args=(is_restarted,), daemon=True)
        self._thread.start()

    def address(self) -> str:
        """Return the address of the coordinator; empty while the servers start.

        Raises:
            RequestError: if the directory is in use, or cannot be written.
            JobFailed: if the server does not start, or has died too often.
        """
        if self._error is not None:
            raise self._error
        return join_address(self._host, port) if (port := self._port) else ""

    def report(self, member: Member, host: str) -> Answer:
        """Answer the report of a rank on the node with the IP address `host`."""
        return Answer(self._roster.report(member), self._host, host)

    def ranks(self) -> tuple[int, list[str]]:
        """Return the number of ranks that are alive, and the names of their workers."""
        return len(self._roster.members()), list(map(worker_name, self._roster.workers()))

    def stop(self) -> None:
        """Stop the coordinator. The ranks then end by themselves."""
        self._is_stopped = True
        self._thread.join(2 * GRACE_S)
        self._roster.end()
        self._setup.clean_up()

    def _check(self) -> None:
        if self._is_stopped:
            raise _Stopped
        if time.monotonic() > self._asked_at + _NODES_S:
            self._asked_at = time.monotonic()
            self._roster.forget({node["NodeID"] for node in import_module("ray").nodes() if not node["Alive"]})

    def _run(self, is_restarted: bool) -> None:
        try:
            self._setup.prepare()
            # The lock is held throughout, because a node that Ray has lost may still run its server.
            with (self._setup.folder / "lock").open("ab") as lock:
                if not wait_until(lambda: _try_lock(lock), self._check, LOCK_S * is_restarted):
                    raise RequestError(f"another RayCluster uses {self._setup.folder}; choose a new directory")
                patience_s = _RESTART_S if is_restarted else START_S
                while True:
                    with suppress(ServerLost):
                        self._serve(patience_s)
                    patience_s = _RESTART_S
        except _Stopped:
            pass
        except OSError as error:
            self._error = RequestError(f"state directory {self._setup.folder}: {error.strerror}")
        except Exception as error:
            self._error = error

    def _serve(self, patience_s: float) -> None:
        """Run the servers on the nodes that have ranks, until one of them is lost."""
        setup, roster, check = self._setup, self._roster, self._check
        wait_until(lambda: len(roster.members()) >= setup.ranks, check, patience_s)
        if not wait_until(lambda: setup.servers == 1 or bool(roster.members()), check, START_S):
            raise RequestError("Ray has no room for any worker, and server_per_machine needs one; see `ray status`")
        roster.begin(check)
        hosts = plan_followers(roster.members().values(), self._node, setup.servers - 1)
        if len(hosts) < setup.servers - 1:
            raise ServerLost
        state = Path("state")
        if setup.is_temporary:
            # Other nodes do not have the state. They start empty, and the client gives them its copy.
            state = Path(hashlib.sha256(repr([host.machine for host in hosts]).encode()).hexdigest()[:16])
        else:
            loader = method_loader(Access.unrestricted(Path(setup.base).absolute()))
            resize(setup.folder / state, setup.servers, loader)
        own, *states = folders_of(state, setup.servers)
        peers = roster.start_followers(hosts, list(map(str, states)), check)
        others = Others(join_address(any_host(), 0), setup.key, Place(0, setup.servers), peers)
        with LocalCluster(0, setup.folder / "logs", state=setup.folder / own, others=others) as cluster:
            try:
                self._port = split_address(cluster.address)[1]
                roster.open(self._port)
                while True:
                    check()
                    cluster.check()
                    roster.check()
                    time.sleep(_POLL_S)
            finally:
                self._port = 0


def _try_lock(file: Any) -> bool:
    with suppress(BlockingIOError):
        disk.lock(file.fileno())
        return True
    return False


class _Worker:
    """An actor that is a rank."""

    def __init__(self, setup: _Setup) -> None:
        self._setup = setup

    def work(self, server: Any, number: int) -> None:
        """Run the processes that the actor `server` asks for, until it is stopped."""
        ray, setup = import_module("ray"), self._setup
        host = ray.util.get_node_ip_address()
        # Ray has reserved room for one process only.
        member = describe(number).model_copy(update={"machine": ray.get_runtime_context().get_node_id(), "capacity": 1})
        setup.prepare()
        # A dataset may open its files when it is read.
        os.chdir(setup.base)

        def report(member: Member) -> Answer:
            answer: Answer = _result(server.report.remote(member, host))
            return answer

        # Ray restarts actors without a limit too. The server ends a job whose model crashes its workers.
        with Rank(member, report, setup.folder, Path.cwd(), setup.key, setup.ranks, sys.maxsize) as rank:
            wait_until(lambda: rank.is_over, rank.check)
        setup.clean_up()


class _Stopped(Exception):
    """The server was stopped on purpose, not lost."""


def _result(call: Any) -> Any:
    """Return the result of an actor's method call.

    Raises:
        ParamserverError: the error that the call has raised.
        Unreachable: if the actor has ended.
    """
    ray = import_module("ray")
    try:
        return ray.get(call)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, ParamserverError):
            raise error.cause from None
        raise
    except ray.exceptions.RayActorError as error:
        raise Unreachable(f"a process on Ray has ended: {error}") from None
