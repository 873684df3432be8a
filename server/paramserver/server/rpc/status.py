"""The status of a server and its job."""

from __future__ import annotations

import math
import time

from paramserver.server.engine.activities import Activity, activities, why_they_wait
from paramserver.server.engine.leases import WorkerState
from paramserver.server.job.job_manager import JobManager
from paramserver.server.job.run import Run
from paramserver.server.job.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb


class SharedStatus:
    """The status for all clients that watch a job. With many workers, building it takes milliseconds."""

    def __init__(self, jobs: JobManager, every_s: float) -> None:
        self._jobs = jobs
        self._every_s = every_s
        #: Cache key of the last status. It holds no reference to the job, which would keep the parameters in memory.
        self._key: object = None
        self._built_at = -math.inf
        self._status = pb.StatusResponse()

    def get(self, run: Run) -> pb.StatusResponse:
        """Return the status, at most `every_s` old and without the dataset statistics. Do not modify it."""
        key, now = (run.job_id, run.phase, self._jobs.changed), time.monotonic()
        if key != self._key or now >= self._built_at + self._every_s:
            self._key, self._built_at = key, now
            self._status = describe(self._jobs, run, with_data=False)
        return self._status


def add_data(status: pb.StatusResponse, run: Run) -> None:
    """Add the dataset statistics and moments. With many features, they take megabytes."""
    if run.stats is not None:
        status.stats.CopyFrom(run.stats)
    if run.moments is not None:
        status.moments = run.moments.to_flat().tobytes()


def describe(jobs: JobManager, run: Run | None = None, with_data: bool = True) -> pb.StatusResponse:
    """Return the status of the server, its workers and its job; `run` is the job if it is not the current one."""
    run = run or jobs.run
    # Workers and traffic belong to the current job.
    sessions = jobs.sessions.values() if run is jobs.run else ()
    if run is None:
        workers = [_idle_worker(session) for session in jobs.sessions.values()]
        return pb.StatusResponse(
            state="idle",
            reason=jobs.waits_for or "no job was submitted",
            workers=workers,
            partitions=jobs.partitions(),
        )
    engine = run.engine
    now = time.monotonic()
    until = engine.ended_at if engine.ended else now
    reply = pb.StatusResponse(
        job_id=run.job_id,
        job_json=run.job.to_json(),
        state=run.phase,
        reason=engine.reason or jobs.waits_for,
        failure=engine.failure,
        version=engine.version,
        clock=engine.clocks,
        total_steps=engine.total_steps,
        steps_per_epoch=engine.steps_per_epoch,
        validation=run.last_validation,
        best=run.best_validation,
        workers=_workers(run, jobs, now),
        shards=[
            pb.ShardStatus(shard=i, clock=clock, worker=shard.holder or "", term=shard.term, rows=shard.rows)
            for i, (clock, shard) in enumerate(zip(engine.clocks, engine.shards, strict=True))
        ],
        left=[_left(name, worker, now) for name, worker in engine.leases.left.items()],
        waiting_for=jobs.waits() if run is jobs.run else (),
        rejected=engine.leases.rejected(),
        staleness=engine.staleness,
        bytes_received=sum(session.received for session in sessions),
        bytes_sent=sum(session.sent for session in sessions),
        seconds=0.0 if math.isnan(engine.train_started) else until - engine.train_started,
        samples=engine.samples,
        durability=jobs.durability if run is jobs.run else "",
        partitions=jobs.partitions(),
        table_rows=run.table_rows,
        submitted_by=run.submitted_by,
    )
    if with_data:
        add_data(reply, run)
    if not math.isnan(engine.loss):
        reply.loss = engine.loss
    return reply


def _workers(run: Run, jobs: JobManager, now: float) -> list[pb.WorkerStatus]:
    engine = run.engine
    furthest, waits, doing = max(engine.clocks), why_they_wait(engine), activities(engine)
    nothing = Activity("", since=now)
    found = []
    for name, worker in engine.workers.items():
        session = jobs.sessions.get(name)
        if session is None:
            continue
        activity = doing.get(name, nothing)
        found.append(
            pb.WorkerStatus(
                name=name,
                host=session.join.host,
                pid=session.join.pid,
                shards=sorted(worker.shards),
                silent_s=now - worker.last_seen,
                pushes=worker.pushes,
                rejected=worker.rejected.total(),
                lag=max((furthest - engine.clocks[s] for s in worker.shards), default=0),
                state=_state(worker),
                reasons=worker.rejected,
                waits=waits.get(name),
                activity=activity.name,
                activity_s=now - activity.since,
                work=activity.work,
                waits_for=activity.waits_for,
            )
        )
    if run is not jobs.run:
        return found
    return found + [_idle_worker(s) for name, s in jobs.sessions.items() if name not in engine.workers]


def _state(worker: WorkerState) -> str:
    if worker.failure:
        return f"failed: {worker.failure}"
    if worker.stuck:
        return "stuck"
    return "ready" if worker.alive else "silent"


def _left(name: str, worker: WorkerState, now: float) -> pb.WorkerStatus:
    return pb.WorkerStatus(
        name=name,
        pushes=worker.pushes,
        rejected=worker.rejected.total(),
        reasons=worker.rejected,
        state="died" if worker.died else "left",
        activity_s=now - worker.left_at,
        work=worker.lost_at,
    )


def _idle_worker(session: Session) -> pb.WorkerStatus:
    return pb.WorkerStatus(name=session.name, host=session.join.host, pid=session.join.pid, state="ready")
