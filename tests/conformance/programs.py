"""Runs the features of the table as programs: threads that call `ps.connect`, beside the servers of `OneLoop`."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any
from unittest import mock

import paramserver as ps
from paramserver.pull_push import session_thread
from paramserver.pull_push.connection import Connection
from paramserver.wire.job.optimizer_section import without_other_schedules
from paramserver.wire.job.program import settings_of
from paramserver.wire.job.schema import Job
from paramserver.wire.job.section import is_custom
from paramserver.wire.tensors.layout import Array
from paramserver.worker.compute import shard_gradient
from paramserver.worker.program_session import ProgramSession
from tests.conformance.one_loop import DEADLINE_S, Killed, OneLoop, Outcome
from tests.conformance.table import Feature, make_job
from tests.support.server.in_process import initialise
from tests.support.workloads.models import ACCESS

#: The body of a program's loop. It pulls and pushes for a shard and a step, and calls a function where faults happen.
Body = Callable[[Connection, int, int, Callable[[], None]], None]


def suits_a_program(feature: Feature) -> bool:
    """Return whether a program can have a feature. Local steps are then part of its own loop."""
    job = make_job(feature, 1)
    needs_model = job.data.validation or job.optimizer.curvature or is_custom(job.wire.push)
    learns_rows = feature.name.startswith("learnt-")
    return not (needs_model or learns_rows)


class ModelProgram:
    """A program that computes the gradients of a job's model, so it must end with the bits of that job."""

    def __init__(self, job: Job, counts_updates: bool = False) -> None:
        controller, self._computation = initialise(job, ACCESS)
        assert controller.store is not None
        #: Guards the computation, which all workers share.
        self._lock = threading.Lock()
        # A program's tensors are sorted by name. Numbers keep the model's order, on which codecs and norms depend.
        self._names = {each.name: f"{n}-{each.name}" for n, each in enumerate(controller.store.layout.tensors)}
        initial = dict(self._computation.initial(0))
        for name, table in self._computation.tables.items():
            # An earlier run's rows may end with `memory` columns, and `init` takes the values alone.
            if f"{name}.rows" in initial:
                initial[f"{name}.rows"] = initial[f"{name}.rows"][:, : table.dim]
        #: The keywords of `ps.connect`.
        self.arguments = settings_of(job) | {
            "init": self._numbered(initial),
            "tables": self._computation.tables,
        }
        self.arguments = without_other_schedules(self.arguments, job.optimizer.schedule)
        if counts_updates or job.train.weighted:
            self.arguments["updates"] = self.arguments.pop("steps") * job.data.shards
        for group in self.arguments["groups"]:
            group["tensors"] = [self._names.get(name, name) for name in group["tensors"]]

    def _numbered(self, arrays: dict[str, Any]) -> dict[str, Any]:
        return {self._names.get(name, name): values for name, values in arrays.items()}

    def with_model_names(self, theta: dict[str, Array]) -> dict[str, Array]:
        """Return θ with the names that the model uses."""
        names = {numbered: name for name, numbered in self._names.items()}
        return {names.get(name, name): values for name, values in theta.items()}

    def take_step(self, server: Connection, shard: int, step: int, meet_faults: Callable[[], None]) -> None:
        """Pull, compute and push. Like a job's worker, the program has its rows before it waits for its turn."""
        theta = self.with_model_names(server.pull())
        with self._lock:
            keys = self._computation.keys(shard, step) if self._computation.tables else {}
        for table in keys:
            theta |= server.pull(rows={table: keys[table]})
        meet_faults()
        with self._lock:
            gradient = shard_gradient(self._computation, theta, shard, step)
        rows = {table: (keys[table], gradient.arrays[table]) for table in keys}
        # A program pushes changes, but `shard_gradient` has already turned them into new values.
        changes = {name: theta[name] - gradient.arrays[name] for name in self._computation.job.pushed_as_values(theta)}
        server.push(self._numbered(gradient.arrays | changes) | rows, gradient.samples, gradient.loss)


class ProgramLoop(OneLoop):
    """Servers whose job is created and trained by programs. A killed program ends with an exception, and runs again."""

    #: The result according to `ps.read`.
    theta: dict[str, Array]

    async def run(self, body: Body, ranks: Sequence[int | None], **arguments: Any) -> Outcome:
        """Run one program for each of `ranks` to the end. `arguments` are keywords of `ps.connect`."""
        self._event_loop = asyncio.get_running_loop()
        self._body, self._arguments = body, arguments
        #: `session` is that of the program in the current thread.
        self._own = threading.local()
        # `ps.connect` has no setting for the transport.
        with mock.patch.object(session_thread, "ProgramSession", self._new_session):
            return await self._run(lambda _client: self._run_programs(ranks), [])

    def _new_session(self, *arguments: Any, **options: Any) -> ProgramSession:
        self._own.session = ProgramSession(*arguments, transport=self._transport, **options)
        return self._own.session

    @property
    def _address(self) -> str:
        return ",".join(server.address for server in self.servers)

    def _run_programs(self, ranks: Sequence[int | None]) -> None:
        with ThreadPoolExecutor(len(ranks)) as pool:
            list(pool.map(self._run_program, ranks))
        self.theta = ps.read(self._address, "job")

    def _run_program(self, rank: int | None) -> None:
        arguments = {"rank": rank, "finished_ok": True, "timeout_s": DEADLINE_S / 3, **self._arguments}
        counts_all_shards = rank is None and arguments["mode"] != "sync"
        try:
            with ps.connect(self._address, "job", **arguments) as server:
                for number in server.steps():
                    step = number // arguments["workers"] if counts_all_shards else number
                    self.sharing.add(tuple(each.shares_memory for each in self._own.session._servers))
                    self._body(server, server.rank, step, partial(self._meet_faults, server.rank, step))
        except Killed:
            self.deaths += 1
            self._run_program(rank)
        except Exception:
            # The other ranks wait for this one, so the test would report only a timeout.
            logging.getLogger(__name__).exception("rank %s has failed", rank)
            raise

    def _meet_faults(self, shard: int, step: int) -> None:
        asyncio.run_coroutine_threadsafe(self._before(self, shard, step), self._event_loop).result(DEADLINE_S)
