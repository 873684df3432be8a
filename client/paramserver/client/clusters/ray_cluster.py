"""Runs a server and workers on a Ray cluster. This needs the extra `ray`.

The server is a separate process, which a Ray actor watches. Each worker is a Ray actor itself. If a node is lost, Ray
restarts its actors on another one. The server's address can therefore change, and clients and workers get it from the
server's actor.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import math
import os
import shutil
import tempfile
import time
import uuid
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Self

from paramserver.client.connection.client import Client
from paramserver.client.local.cluster import GRACE_S, START_S, LocalCluster, Others, check_counts
from paramserver.data.user.script import is_for_worker
from paramserver.data.user.user_code import check_may_start, only_the_main_thread_starts
from paramserver.wire.errors import ParamserverError, RequestError, Unreachable
from paramserver.wire.security import KEY_VARIABLE, ensure_key, run_key
from paramserver.wire.transport.address import addresses_of
from paramserver.wire.transport.malloc import keep_freed_memory
from paramserver.worker.identity import Identity
from paramserver.worker.reconnect import work_until_signalled
from paramserver.worker.session import WorkerSession

log = logging.getLogger(__name__)

#: How long a server on a new node waits for the lock of its directory. On a network disk, the lock of a lost node
#: remains for a minute or two.
LOCK_S = 150.0

#: A resource that only Ray's head node has. An actor that reserves a tiny share of it runs there.
_ON_HEAD = {"node:__internal_head__": 0.001}

_POLL_S = 0.1


class RayCluster:
    """A context manager that runs a server and workers on a Ray cluster, and stops them at the end.

    Example:
        ray.init(runtime_env={"working_dir": "."})
        with ps.RayCluster(workers=32) as cluster:
            result = ps.train("mlp", "train.csv", server=cluster)

    If a node is lost, training continues, and Ray restarts the lost workers on other nodes. Call the object to get the
    current address of the server.

    Args:
        workers: number of workers. If Ray does not have room for all, training starts with fewer, and the others join
            later.
        state: directory for the server's snapshots and log, on a disk that all nodes share. The server can then
            run on any node, and continues on another one if its node is lost. By default, it runs on Ray's head node.
        base: directory on the nodes that relative paths of jobs start from; by default the `working_dir` that Ray
            has sent there.
        cpus: CPU cores that Ray reserves for each worker.
        gpus: GPUs that Ray reserves for each worker.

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
    ) -> None:
        if not is_for_worker():
            check_may_start("RayCluster()")
        check_counts(workers)
        try:
            self._ray = import_module("ray")
        except ImportError:
            raise RequestError("RayCluster needs Ray: pip install 'paramserver[ray]'") from None
        self._count, self._state, self._base = workers, state, str(base)
        self._cpus, self._gpus = cpus, gpus
        self._server: Any = None
        self._workers: list[Any] = []
        #: The key of the server, set while the server runs. Programs in other terminals need it as PARAMSERVER_KEY.
        self.key = ""
        self._accepting = ExitStack()
        #: Each worker's pending `work` call, which returns when the server has been stopped.
        self._runs: list[Any] = []

    def __call__(self) -> str:
        """Return the current address of the server. This waits while Ray restarts the server on another node."""
        if self._server is None:
            raise RequestError("this RayCluster does not run: use it in a `with` statement")
        return _address(self._server)

    def __enter__(self) -> Self:
        if is_for_worker():
            # The worker belongs to this cluster.
            return self
        ensure_key()
        if not self._ray.is_initialized():
            self._ray.init()
        forever = {"max_restarts": -1, "max_task_retries": -1}
        if self._state is None:
            folder, where = Path(tempfile.gettempdir(), f"paramserver-{uuid.uuid4().hex}"), {"resources": _ON_HEAD}
        else:
            folder, where = Path(self._state).absolute(), self._on_largest_node()
        # The server reserves no CPU, so that it finds room on a full cluster after its node is lost.
        server = self._ray.remote(_Server).options(num_cpus=0, **where, **forever)
        worker = self._ray.remote(_Worker).options(
            num_cpus=self._cpus, num_gpus=self._gpus, scheduling_strategy="SPREAD", **forever
        )
        try:
            # Other programs on the cluster can read the arguments of actors, so the user's own key is not passed.
            self.key = key = self._accepting.enter_context(run_key("Ray"))
            self._server = server.remote(key, str(folder), self._state is None)
            _address(self._server, 0)
            self._workers = [worker.remote(key) for _ in range(self._count)]
            self._runs = [
                each.work.remote(self._server, f"worker-{number}", self._base)
                for number, each in enumerate(self._workers)
            ]
            self._wait_for_workers()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()

    def _on_largest_node(self) -> dict[str, Any]:
        """Return the options that place the server on the node with the most cores, or on another if it is lost."""
        nodes = [node for node in self._ray.nodes() if node["Alive"]]
        largest = max(nodes, key=lambda node: node["Resources"].get("CPU", 0))
        strategies = import_module("ray.util.scheduling_strategies")
        strategy = strategies.NodeAffinitySchedulingStrategy(largest["NodeID"], soft=True)
        # Ray ignores the strategy of an actor that reserves nothing, so reserve one byte.
        return {"scheduling_strategy": strategy, "memory": 1}

    def _wait_for_workers(self) -> None:
        """Wait up to `START_S` seconds for all workers to join, so that the first one does not read all the data.

        Raises:
            ParamserverError: if a worker ends with an error.
        """
        deadline = time.monotonic() + START_S
        with Client(self) as client:
            while (joined := len(client.status().workers)) < self._count:
                if time.monotonic() > deadline:
                    log.warning(
                        "%d of %d workers have started; the others join as soon as Ray has room for them, see `ray "
                        "status`",
                        joined,
                        self._count,
                    )
                    return
                ended, _ = self._ray.wait(self._runs, timeout=_POLL_S)
                for run in ended:
                    _result(run)

    def _stop(self) -> None:
        self._accepting.close()
        server, self._server = self._server, None
        if server is None:
            return
        try:
            self._ray.get(server.stop.remote(), timeout=2 * GRACE_S)
            # Ray reports an error for each worker that is killed during a call.
            self._ray.wait(self._runs, num_returns=len(self._runs), timeout=GRACE_S)
        except self._ray.exceptions.RayError as error:
            log.warning("the server on Ray was killed, because it did not stop: %s", error)
        for actor in (*self._workers, server):
            self._ray.kill(actor)
        self._workers, self._runs = [], []


class _Server:
    """An actor that keeps a server process running. Both end together.

    Args:
        key: the key of this cluster.
        folder: directory for the server's state and log.
        is_temporary: whether to delete the folder at the end.
    """

    def __init__(self, key: str, folder: str, is_temporary: bool) -> None:
        os.environ[KEY_VARIABLE] = key
        self._folder, self._is_temporary, self._is_stopped = Path(folder), is_temporary, False
        self._processes: LocalCluster | None = None

    def address(self, patience_s: float = LOCK_S) -> str:
        """Return the address of the server, or an empty string after `stop`. Start the server if it is not running.

        Raises:
            RequestError: if the directory is still in use after `patience_s` seconds, or cannot be written.
            JobFailed: if the server does not start, or has died too often.
        """
        if self._is_stopped:
            return ""
        if self._processes is None:
            self._processes = self._start(time.monotonic() + patience_s)
        self._processes.check()
        port = self._processes.address.rpartition(":")[2]
        return f"{import_module('ray').util.get_node_ip_address()}:{port}"

    def stop(self) -> None:
        """Stop the server. The workers then end by themselves."""
        self._is_stopped = True
        if self._processes is not None:
            self._processes.stop()
        if self._is_temporary:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _start(self, deadline: float) -> LocalCluster:
        try:
            logs = self._folder / "logs"
            # Created separately: as a mere parent of `logs`, the folder would be open to other users.
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            logs.mkdir(mode=0o700, exist_ok=True)
            # This actor holds the lock until it ends, because a node that Ray has lost may still run its server.
            self._lock = (self._folder / "lock").open("a")
            while True:
                try:
                    fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    if time.monotonic() > deadline:
                        raise RequestError(f"another RayCluster uses {self._folder}; choose a new directory") from None
                    time.sleep(_POLL_S)
        except OSError as error:
            raise RequestError(f"state directory {self._folder}: {error.strerror}") from None
        return LocalCluster(0, logs, state=self._folder / "state", others=Others("0.0.0.0:0", 0)).__enter__()


class _Worker:
    """An actor that runs a worker."""

    def __init__(self, key: str) -> None:
        os.environ[KEY_VARIABLE] = key

    def work(self, server: Any, name: str, base: str) -> None:
        """Work for the server that the actor `server` runs, until that server is stopped."""

        def locate() -> list[str]:
            if address := _address(server):
                return addresses_of(address)
            raise _Stopped

        # Lost connections are not logged, because Ray itself reports lost nodes.
        logging.getLogger("paramserver.worker.reconnect").setLevel(logging.ERROR)
        keep_freed_memory()
        # A dataset of the user's script may open its files when it is read.
        os.chdir(base)
        session = WorkerSession(Identity(name), Path.cwd())
        with only_the_main_thread_starts(), suppress(_Stopped):
            asyncio.run(work_until_signalled(locate, session, math.inf))


class _Stopped(Exception):
    """The server was stopped on purpose, not lost."""


def _address(server: Any, *patience_s: float) -> str:
    """Ask the server's actor for the server's address. This waits while Ray restarts the actor."""
    return str(_result(server.address.remote(*patience_s)))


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
