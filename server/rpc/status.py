"""The status of a server and its job."""

from __future__ import annotations

import math
import time

from paramserver.server.controller.controller import Controller
from paramserver.server.engine.health.activities import Activity, activities, why_they_wait
from paramserver.server.engine.leases import WorkerState
from paramserver.server.jobs.job_list import with_progress
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.worker_session import Session
from paramserver.server.storage.job_records import JobRecord
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import to_enum


class SharedStatus:
    """The status for all clients that watch a job. With many workers, building it takes milliseconds."""

    def __init__(self, jobs: JobManager, every_s: float) -> None:
        self._jobs = jobs
        self._every_s = every_s
        #: Cache key of the last status. It holds no reference to the job, which would keep the parameters in memory.
        self._key: object = None
        self._built_at = -math.inf
        self._status = pb.StatusResponse()

    def get(self, controller: Controller) -> pb.StatusResponse:
        """Return the status, at most `every_s` old and without the dataset statistics. Do not modify it."""
        key, now = (controller.job_id, controller.phase, self._jobs.changed), time.monotonic()
        if key != self._key or now >= self._built_at + self._every_s:
            self._key, self._built_at = key, now
            self._status = describe(self._jobs, controller, with_data=False)
        return self._status


def add_data(status: pb.StatusResponse, controller: Controller) -> None:
    """Add the dataset statistics and moments. With many features, they take megabytes."""
    if controller.stats is not None:
        status.stats.CopyFrom(controller.stats)
    if controller.moments is not None:
        status.moments = controller.moments.to_flat().tobytes()


def describe(jobs: JobManager, controller: Controller | None = None, with_data: bool = True) -> pb.StatusResponse:
    """Return the status of the server, its workers and the job of `controller`, by default the current job."""
    controller = controller or jobs.controller
    if controller is None:
        workers = [_idle_worker(session) for session in jobs.sessions.values()]
        return pb.StatusResponse(
            state=pb.JOB_STATE_IDLE,
            reason=jobs.waits_for or "no job was submitted",
            workers=workers,
            partitions=jobs.partitions(),
            refusals=jobs.refusals.values(),
            fallbacks=jobs.fallbacks(),
            waiting_jobs=len(jobs.job_list.waiting),
        )
    reply = describe_job(controller, with_data)
    reply.reason, reply.waiting_jobs = reply.reason or jobs.waits_for, len(jobs.job_list.waiting)
    if (record := jobs.job_list.get(controller.job_id)) is not None:
        reply.name, reply.key = record.name, record.key
    reply.partitions.extend(jobs.partitions())
    reply.refusals.extend(jobs.refusals.values())
    reply.fallbacks.extend(jobs.fallbacks())
    if controller is jobs.controller:
        reply.waiting_for.extend(jobs.waits())
        reply.lacks_state, reply.durability = jobs.lacks_state, jobs.durability
        if (saver := jobs.saver) is not None:
            reply.snapshot_age_s, reply.disk_error = time.monotonic() - saver.saved_at, saver.disk_error
    return reply


def describe_waiting(jobs: JobManager, job_id: str) -> pb.StatusResponse:
    """Return the status of a job that waits for its turn."""
    record = jobs.job_list.get(job_id)
    assert record is not None
    return pb.StatusResponse(
        job_id=job_id,
        name=record.name,
        key=record.key,
        submitted_by=record.submitted_by,
        state=pb.JOB_STATE_WAITING,
        reason=jobs.queue.why_waiting(job_id),
        waiting_jobs=len(jobs.job_list.waiting),
    )


def list_jobs(jobs: JobManager) -> pb.ListJobsResponse:
    """Return the finished jobs, then the current one, then the waiting ones."""
    current = "" if jobs.controller is None else jobs.controller.job_id
    records = sorted(jobs.job_list.records, key=lambda each: (bool(each.waiting), each.job_id == current))
    return pb.ListJobsResponse(jobs=[summarise(jobs, each) for each in records], keeps_results=jobs.keeps_results)


def summarise(jobs: JobManager, record: JobRecord) -> pb.JobSummary:
    """Return the entry of a job in the list of jobs."""
    if record.waiting:
        state, reason = "waiting", jobs.queue.obstacle
    elif (controller := jobs.controller) is not None and record.job_id == controller.job_id:
        record, state, reason = (
            with_progress(record, controller),
            controller.phase,
            controller.engine.reason or jobs.waits_for,
        )
    else:
        state, reason, *_ = record.end or ("failed", "the server has no snapshot of it")
    fields = {name: value for name, value in record if name not in ("waiting", "end", "job_json")}
    return pb.JobSummary(state=to_enum(pb.JobState, state), reason=reason, **fields)


def describe_job(controller: Controller, with_data: bool = True) -> pb.StatusResponse:
    """Return the status of a job and its workers, on a server or in the user's process."""
    engine, sessions, now = controller.engine, controller.sessions.values(), controller.clock()
    until = engine.ended_at if engine.ended else now
    reply = pb.StatusResponse(
        job_id=controller.job_id,
        job_json=_without_arguments(controller.job).to_json(),
        state=to_enum(pb.JobState, controller.phase),
        reason=engine.reason,
        cause=to_enum(pb.Cause, engine.cause if engine.ended else ""),
        failure=to_enum(pb.FailureKind, engine.failure),
        version=engine.version,
        clock=engine.clocks,
        total_steps=controller.total_steps,
        steps_per_epoch=engine.steps_per_epoch,
        validation=controller.last_validation,
        best=controller.best_validation,
        workers=_workers(controller, now),
        shards=[
            pb.ShardStatus(shard=i, clock=clock, worker=shard.holder or "", term=shard.term, rows=shard.rows)
            for i, (clock, shard) in enumerate(zip(engine.clocks, engine.shards, strict=True))
        ],
        left=[_left(name, worker, now) for name, worker in engine.leases.left.items()],
        rejected=engine.leases.rejected(),
        staleness=engine.staleness,
        bytes_received=sum(session.received for session in sessions),
        bytes_sent=sum(session.sent for session in sessions),
        bytes_shared=sum(session.shared for session in sessions),
        snapshot_bytes=controller.snapshot_bytes,
        seconds=0.0 if math.isnan(engine.train_started) else until - engine.train_started,
        samples=engine.samples,
        table_rows=controller.table_rows,
        removed_rows=controller.removed_rows,
        submitted_by=controller.submitted_by,
        platforms=[platform.to_proto() for platform in controller.platforms],
        unrepeatable=controller.unrepeatable,
        bottleneck=controller.bottleneck,
    )
    if engine.ended:
        reply.test.extend(pb.Metric(name=name, value=value) for name, value in engine.test_scores.items())
    if with_data:
        add_data(reply, controller)
    if not math.isnan(engine.loss):
        reply.loss = engine.loss
    return reply


def _without_arguments(job: Job) -> Job:
    """Remove the arguments of a script. They may hold secrets, and every key may read the status."""
    return job.model_copy(update={"script": job.script and job.script.model_copy(update={"arguments": ()})})


def _workers(controller: Controller, now: float) -> list[pb.WorkerStatus]:
    engine = controller.engine
    furthest, waits, doing = max(engine.clocks), why_they_wait(engine), activities(engine)
    nothing = Activity("", since=now)
    statuses = []
    for name, worker in engine.workers.items():
        session = controller.sessions.get(name)
        if session is None:
            continue
        activity = doing.get(name, nothing)
        statuses.append(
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
                failure=worker.failure,
                site=engine.sites.name_of(min(worker.accepts)) if worker.accepts else "",
                reasons=worker.rejected,
                waits=waits.get(name),
                activity=to_enum(pb.WorkerActivity, activity.name),
                activity_s=now - activity.since,
                work=activity.work,
                waits_for=activity.waits_for,
                processes=worker.processes,
                computing_s=worker.seconds.computing,
                sending_s=worker.seconds.sending,
                receiving_s=worker.seconds.receiving,
                waiting_s=worker.seconds.waiting,
                platform=session.join.platform,
            )
        )
    others = [s for name, s in controller.sessions.items() if name not in engine.workers]
    return statuses + [_idle_worker(s) for s in others if engine.ended or controller.takes_part(s)]


def _state(worker: WorkerState) -> pb.WorkerState:
    if worker.failure:
        return pb.WORKER_STATE_FAILED
    if worker.alive and not worker.shards and (worker.is_left_out or (worker.stuck and worker.overtaken)):
        return pb.WORKER_STATE_SLOW
    if worker.stuck:
        return pb.WORKER_STATE_STUCK
    return pb.WORKER_STATE_READY if worker.alive else pb.WORKER_STATE_SILENT


def _left(name: str, worker: WorkerState, now: float) -> pb.WorkerStatus:
    return pb.WorkerStatus(
        name=name,
        pushes=worker.pushes,
        rejected=worker.rejected.total(),
        reasons=worker.rejected,
        state=pb.WORKER_STATE_DIED if worker.died else pb.WORKER_STATE_LEFT,
        activity_s=now - worker.left_at,
        work=worker.lost_at,
    )


def _idle_worker(session: Session) -> pb.WorkerStatus:
    join = session.join
    return pb.WorkerStatus(
        name=session.name, host=join.host, pid=join.pid, platform=join.platform, state=pb.WORKER_STATE_READY
    )
