"""Which workers may join a job, and the record of their deaths and returns. Every kind of job uses this module."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from paramserver.server.controller.platforms import Platform, why_unrepeatable, with_platform
from paramserver.server.controller.running_job import RunningJob
from paramserver.server.engine import events as ev
from paramserver.server.partition import delivery
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.security.printable import printable
from paramserver.wire.transport.features import TABLES, required_features
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)

_LACKS_SITES = "the job expects the same data on all: set data.sites to the number of sites, such as sites=2"


def introduce(session: Session, job: Job, started: pb.JobStarted, has_tables: bool = False) -> ev.Joined:
    """Send a worker the message that starts a job, or a refusal, and return the event for the engine."""
    session.start_job()
    join = session.join
    failure = why_ineligible(join, job, has_tables)
    if failure:
        refuse(session, started.job_id, failure)
    else:
        session.send(encode(pb.TrainResponse(job=started)))
    accepted_shards = None
    if join.accepts:
        existing = [shard for shard in join.accepts if shard < job.data.shards]
        accepted_shards = frozenset(existing or join.accepts[:1])
    joined = ev.Joined(session.name, accepted_shards, printable(join.site), failure, join.processes, join.bytes_per_s)
    if join.job_id != started.job_id:
        return joined
    read_shards = frozenset(shard for shard in join.read_shards if shard < job.data.shards)
    return joined._replace(read_shards=read_shards, reading_s=join.reading_s)


def why_ineligible(join: pb.Join, job: Job, has_tables: bool) -> str:
    """Return why a worker cannot take part in a job; empty if it can."""
    missing = [feature for feature in required_features(job, has_tables) if feature not in join.features]
    if missing:
        return f"the job needs {', '.join(missing)}, which this worker does not support"
    sites = job.data.sites
    if sites and not join.site:
        return f"the job has sites = {sites}, but this worker has no data of its own: start it with --site DIR"
    if join.site and not sites:
        return f"this worker has its own data (--site), but {_LACKS_SITES}"
    accepted = sorted(set(join.accepts))
    if accepted and accepted[0] >= job.data.shards:
        listed = ", ".join(map(str, accepted))
        return f"the worker takes only shard {listed}, but the last shard of the job is {job.data.shards - 1}"
    return ""


def refuse(session: Session, job_id: str, reason: str) -> None:
    """Tell a worker that it gets no work in a job."""
    log.warning("worker %s gets no work of job %s: %s", session.name, job_id, reason)
    session.is_refused = True
    delivery.send_end(session, job_id, "refused", reason)


def record_platform(job: RunningJob, session: Session, logs_difference: bool = True) -> None:
    """Add a worker's platform to those of the job, and warn the first time that two compute differently."""
    had_one = len(job.platforms) == 1
    job.platforms = with_platform(job.platforms, Platform.of(session.join.platform, session.name))
    if had_one and logs_difference and (warning := why_unrepeatable(job.platforms, job.job)):
        log.warning("job %s: %s", job.job_id, warning)


@contextmanager
def recording_deaths(job: RunningJob, event: object, now: float) -> Iterator[None]:
    """Record in the timeline which workers die or return while the engine handles an event in this block."""
    workers = job.engine.workers
    match event:
        case ev.Joined():
            yield
            job.timeline.record_alive(event.worker, now)
        case ev.Left() if event.died and event.worker in workers and not job.engine.ended:
            yield
            job.timeline.record_death(event.worker, now)
        case ev.Tick():
            # Skip refused workers: they send no heartbeats, but are not dead.
            were_alive = {name: worker for name, worker in workers.items() if worker.alive and not worker.failure}
            yield
            for name, worker in were_alive.items():
                if worker.alive:
                    job.timeline.record_alive(name, now)
                else:
                    _record_silence(job, name, now - worker.last_seen, now)
        case _:
            yield


def _record_silence(job: RunningJob, name: str, silent_s: float, now: float) -> None:
    job.timeline.record_death(name, now)
    session = job.sessions.get(name)
    if session is not None and session.presence is not None:
        session.presence.fell_silent(silent_s)


def require_tables(job: RunningJob, declared_by: str) -> None:
    """Refuse the workers that do not support tables, now that the first parameters have turned out to have some."""
    # A worker that declares tables supports them, even if it has not listed the feature.
    job.sessions[declared_by].join.features.append(TABLES)
    for session in list(job.sessions.values()):
        if not job.includes(session) or session.is_refused:
            continue
        if reason := why_ineligible(session.join, job.job, has_tables=True):
            refuse(session, job.job_id, reason)
            job.feed(ev.Failed(session.name, reason))


def check_sites(job: RunningJob) -> ev.Broken | None:
    """Return the failure of a new job without sites whose workers are all sites. It would only block the queue."""
    if job.engine.phase != "statistics" or job.job.data.sites:
        return None
    sites = [session.join.site for session in job.sessions.values() if job.includes(session)]
    if sites and all(sites):
        return ev.Broken(f"all workers have their own data (--site), but {_LACKS_SITES}", "job")
    return None
