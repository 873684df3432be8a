"""The earlier jobs of a server: how they ended, and their results for clients that come back later."""

from __future__ import annotations

import asyncio
import time
from typing import NamedTuple

from paramserver.server.engine import events as ev
from paramserver.server.job.run import Run
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.wire.errors import JobFailed
from paramserver.wire.parameter_partitions import Place

#: Number of earlier jobs whose outcome the server remembers.
MOST_ENDS = 1000

#: Seconds for which a result stays in memory, because a client first watches the job and then pulls its parameters.
KEPT_S = 60.0


class End(NamedTuple):
    """How a job has ended."""

    #: `done`, `stopped` or `failed`.
    status: str
    reason: str
    #: See `errors.FAILURES`.
    failure: str = ""

    def __str__(self) -> str:
        return f"is over ({self.status}: {self.reason})"


class EarlierJobs:
    """Remembers earlier jobs; with a state directory, also those of earlier processes. Belongs to the event loop."""

    def __init__(self, directory: StateDirectory | None, place: Place) -> None:
        self._directory = directory
        self._place = place
        #: By job id, in order.
        self.ends: dict[str, End] = {}
        self._results: dict[str, asyncio.Task[Run]] = {}
        for _, found in () if directory is None else directory.finished():
            if engine := found["engine"]:
                # No snapshot is taken when a job fails, so its last snapshot is still in phase train.
                is_failed = engine["phase"] == "train"
                end = End("failed", "the reason was not saved") if is_failed else End(engine["phase"], engine["reason"])
                self.ends[found["job_id"]] = end

    def add(self, run: Run) -> None:
        """Remember how a job has ended."""
        engine = run.engine
        self.ends[run.job_id] = End(engine.phase, engine.reason, engine.failure)
        if len(self.ends) > MOST_ENDS:
            del self.ends[next(iter(self.ends))]

    async def result(self, job_id: str) -> Run:
        """Return an earlier job with its last parameters.

        Raises:
            JobFailed: if the parameters are not on this server's disk.
        """
        loading = self._results.get(job_id)
        if loading is None:
            loading = self._results[job_id] = asyncio.create_task(self._load(job_id))
            loading.add_done_callback(lambda done: self._forget_later(job_id, done))
        # A client may time out before large parameters are read. Its next request then finds them in memory.
        return await asyncio.shield(loading)

    def _forget_later(self, job_id: str, done: asyncio.Task[Run]) -> None:
        # Errors are not cached, because the next attempt may succeed.
        delay_s = 0.0 if done.cancelled() or done.exception() else KEPT_S
        asyncio.get_running_loop().call_later(delay_s, self._results.pop, job_id, None)

    async def _load(self, job_id: str) -> Run:
        end = self.ends[job_id]
        if self._place.partitions > 1:
            raise JobFailed(
                f"job {job_id} {end}, and the next job has begun, so its parameters can no longer be fetched. Each "
                "server keeps its part of them in the folder `finished` of its state directory"
            )
        snapshot = None
        if self._directory is not None:
            snapshot = await asyncio.get_running_loop().run_in_executor(None, self._directory.read_finished, job_id)
        if snapshot is None:
            raise JobFailed(f"job {job_id} {end}, and the server no longer has its parameters")
        run = Run(job_id, snapshot.job, {}, time.monotonic, 0)
        run.restore(snapshot)
        if not run.engine.ended:
            reason = end.reason
            if end.status != "failed":
                reason = f"the job {end}, but only version {snapshot.version} of its parameters could be saved"
            run.engine.handle(ev.Broken(reason, end.failure), time.monotonic())
        return run
