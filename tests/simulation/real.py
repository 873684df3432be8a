"""Runs the real modules in the simulation, by replacing everything that they use of the operating system."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any

from paramserver.client.connection import retry
from paramserver.pull_push import calls, connection, worker_log
from paramserver.server.controller import controller
from paramserver.server.controller.remote import remote_partition as links
from paramserver.server.engine.engine import Engine
from paramserver.server.follower import follower as following
from paramserver.server.jobs import followers, quotas
from paramserver.server.jobs import job_manager as jobs
from paramserver.server.jobs.durability import checkpointer
from paramserver.server.jobs.programs import program_jobs
from paramserver.server.partition import first_parameters, store
from paramserver.server.partition.embeddings import memory, row_kernels, row_store, undo_log
from paramserver.server.partition.optimizers import make_optimizer
from paramserver.server.partition.worker_host import WorkerHost
from paramserver.server.rpc import control_service as control
from paramserver.server.rpc import partition_service as partition
from paramserver.server.rpc import training_service as training
from paramserver.server.storage import locked_folder, state_directory, wal_writer
from paramserver.server.storage import snapshot as snapshot_format
from paramserver.server.storage import wal as log
from paramserver.snapshots import files, newest, snapshot
from paramserver.system import disk
from paramserver.system.mapped_files import row_blocks
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors import layout
from paramserver.wire.transport import shared_memory as sharing
from paramserver.worker import identity, reconnect, runner
from tests.simulation.blocking import BlockingStub, wait
from tests.simulation.disk import Flock, Os, UnnamedFile, safe_open
from tests.simulation.leadership import Channel, PartitionServiceStub
from tests.simulation.ledger import GradientComputation
from tests.simulation.loop import Clock, Process
from tests.simulation.network import Network, Stream
from tests.simulation.scenario import Scenario
from tests.simulation.threads import Executor, Lock, PausingLock, Threads
from tests.simulation.views import LARGE_VIEWS

#: Long intervals, because the simulation does not test how quickly a watching client is updated.
WATCH_INTERVAL_S = 2.0
HEARTBEAT_INTERVAL_S = 3.0

#: The simulated jobs are short.
MAX_LAG_VERSIONS = 3

#: The free memory of every machine.
FREE_BYTES = 1 << 40

#: The date of every run, in seconds since 1970.
_EPOCH_S = 1.8e9

_SERVER = "paramserver.server."
#: The packages whose threads copy and write the state of a server.
_STATE_PACKAGES = _SERVER, "paramserver.snapshots."


@cache
def _modules_with(name: str, value: object, *packages: str) -> list[ModuleType]:
    """Return the modules in some packages that have imported a value."""
    modules = [module for module_name, module in sys.modules.items() if module_name.startswith(packages)]
    return [module for module in modules if vars(module).get(name) is value]


class _JobTexts:
    """Caches the conversion of jobs to and from JSON, because a simulation carries the same few jobs many times."""

    def __init__(self) -> None:
        self._read: dict[str, Job] = {}
        self._written: dict[int, tuple[Job, str]] = {}
        self._from_json, self._from_dict, self._to_json = Job.from_json, Job.from_dict, Job.to_json

    def read(self, text: str) -> Job:
        if text not in self._read:
            self._read[text] = self._from_json(text)
        return self._read[text]

    def parse(self, tables: Any, *arguments: Any, **keywords: Any) -> Job:
        if (text := repr((tables, arguments, keywords))) not in self._read:
            self._read[text] = self._from_dict(tables, *arguments, **keywords)
        return self._read[text]

    def write(self, job: Job) -> str:
        if id(job) not in self._written:
            self._written[id(job)] = job, self._to_json(job)
        return self._written[id(job)][1]


class _ProgramIds:
    """Imitates `uuid`, so that the program "run-1" gets the id "job 1"."""

    def __init__(self) -> None:
        self._create = program_jobs.ProgramJobs._create
        self.hex = ""

    def create(self, programs: program_jobs.ProgramJobs, name: str, *arguments: Any) -> Any:
        self.hex = name.replace("run-", "job ")
        return self._create(programs, name, *arguments)

    def uuid4(self) -> _ProgramIds:
        return self


def _threads() -> Threads:
    assert Process.current is not None
    return Process.current.threads


def _halves(*arrays: Any, rows: int = 0) -> Iterator[slice]:
    """Imitate `row_blocks` for large arrays, which have several blocks. A thread pauses between them."""
    for block in row_blocks(*arrays, rows=rows or (len(arrays[0]) + 1) // 2):
        if block.start:
            _threads().pause()
        yield block


@contextmanager
def surroundings(
    clock: Clock,
    network: Network,
    rng: Random,
    scenario: Scenario,
    store_class: type[store.Store],
    engine_class: type[Engine],
    uses_numba: bool,
) -> Iterator[None]:
    """Let the real code run on a simulated clock, network and disk."""
    now = SimpleNamespace(monotonic=lambda: clock.now, perf_counter=lambda: clock.now)
    now.time = lambda: _EPOCH_S + clock.now
    now.sleep = lambda seconds: wait(asyncio.sleep(seconds))
    level = logging.root.manager.disable
    before: list[tuple[object, str, Any]] = []

    def put(owner: object, name: str, value: object) -> None:
        found = getattr(owner, name)
        # Save the raw attribute, so that a class method is restored as a class method.
        before.append((owner, name, vars(owner).get(name, found) if isinstance(owner, type) else found))
        setattr(owner, name, value)

    try:
        for module in _modules_with(
            "time", time, _SERVER, "paramserver.worker.", "paramserver.pull_push.", retry.__name__
        ):
            put(module, "time", now)
        for module in _modules_with("threading", threading, *_STATE_PACKAGES):
            put(module, "threading", SimpleNamespace(Lock=lambda: Lock(_threads())))
        for module in (following, checkpointer, log):
            put(module, "ThreadPoolExecutor", lambda **_: Executor(_threads()))
        put(snapshot_format, "is_large", lambda _: scenario.is_large)
        if scenario.is_large:
            for module in _modules_with("row_blocks", row_blocks, *_STATE_PACKAGES, layout.__name__):
                put(module, "row_blocks", _halves)
            for setting in LARGE_VIEWS:
                put(*setting)
            # A reader takes this lock for each part of the keys that it sorts, and for each block.
            put(row_store, "threading", SimpleNamespace(Lock=lambda: PausingLock(_threads())))
            put(undo_log, "ScratchFile", UnnamedFile)
        # A server changes from numpy to the compiled loops at any moment, so they take turns here.
        compiled = row_kernels.compile_all() if uses_numba else None
        loops = itertools.cycle([compiled, compiled, None])
        put(row_kernels, "loader", SimpleNamespace(if_loaded=lambda _keys: next(loops)))
        put(store, "_store_ids", itertools.count(1))
        texts = _JobTexts()
        put(Job, "from_json", staticmethod(texts.read))
        put(Job, "from_dict", staticmethod(texts.parse))
        put(Job, "to_json", lambda job: texts.write(job))
        for module in (locked_folder, state_directory, log, wal_writer, disk):
            put(module, "os", Os(rng))
        for module in (followers, partition):
            put(module, "os", SimpleNamespace(urandom=rng.randbytes))
        put(followers, "random", rng)
        ids = _ProgramIds()
        put(program_jobs, "uuid", ids)
        put(program_jobs.ProgramJobs, "_create", lambda *arguments: ids.create(*arguments))
        put(calls, "addresses_of", tuple)
        put(calls, "open_channel", lambda address: BlockingStub(network, address))
        for stub in ("ProgramServiceStub", "ControlServiceStub"):
            put(calls, stub, lambda channel: channel)
        put(connection, "atexit", SimpleNamespace(register=lambda _: None, unregister=lambda _: None))
        put(worker_log.WorkerLog, "warn", lambda log, message: log._session.on_warning(message))
        put(snapshot, "safe_open", safe_open)
        # Reading the real figures takes a twelfth of the time.
        put(WorkerHost, "memory", lambda _: (0, FREE_BYTES))
        for module in (memory, undo_log):
            put(module, "available_bytes", lambda: FREE_BYTES)
        put(links, "open_async_channel", lambda address, _options: Channel(network, address))
        put(links, "port_of", lambda _address: 0)
        put(links, "limit_unsent", lambda _port: None)
        put(links, "PartitionServiceStub", PartitionServiceStub)
        put(partition, "HEARTBEAT_INTERVAL_S", HEARTBEAT_INTERVAL_S)
        put(jobs, "gc", SimpleNamespace(collect=lambda: 0))
        put(quotas, "shutil", SimpleNamespace(disk_usage=lambda _path: SimpleNamespace(free=FREE_BYTES)))
        put(disk, "fcntl", Flock())
        for module in (locked_folder, newest):
            put(module, "create", lambda path, _mode: path.open("wb"))
        put(files, "os", SimpleNamespace(path=SimpleNamespace(lexists=lambda path: path.exists())))
        # Some errors name the process.
        put(identity, "os", SimpleNamespace(getpid=lambda: 1, urandom=os.urandom))
        Stream.network = network
        put(reconnect, "Stream", Stream)
        for module in (reconnect, retry):
            put(module, "random", rng)
            # These two would look for the server on the machine's own network.
            put(module, "likely_cause", lambda _address: "")
            put(module, "check_key", lambda _address: None)
        put(runner, "GradientComputation", GradientComputation)
        for module in (first_parameters, snapshot_format):
            put(module, "Store", store_class)
        put(controller, "Engine", engine_class)
        # Shared memory belongs to the kernel, which is not simulated.
        put(sharing, "AVAILABLE", False)
        put(control, "WATCH_INTERVAL_S", WATCH_INTERVAL_S)
        put(log, "MAX_LAG_VERSIONS", MAX_LAG_VERSIONS)
        for module in (store, training):
            put(module, "CHUNK_BYTES", scenario.chunk_bytes)
        # Compiled forms give the same bits, and take seconds to compile.
        put(make_optimizer, "__defaults__", (False,))
        logging.disable(logging.CRITICAL)
        yield
    finally:
        logging.disable(level)
        for owner, name, value in reversed(before):
            setattr(owner, name, value)
