"""Which workers may join a job, and the record of their deaths and returns."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from paramserver.server.controller.timeline import Timeline
from paramserver.server.engine import events as ev
from paramserver.server.engine.engine import Engine
from paramserver.server.partition import delivery
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.security.printable import printable
from paramserver.wire.transport.features import required_features
from paramserver.wire.transport.framing import encode

log = logging.getLogger(__name__)

_LACKS_SITES = "the job expects the same data on all: set data.sites to the number of sites, such as sites=2"


def introduce(session: Session, job: Job, started: pb.JobStarted, has_tables: bool) -> ev.Joined:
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


@contextmanager
def recording_deaths(
    engine: Engine, sessions: Mapping[str, Session], timeline: Timeline, event: ev.Event, now: float
) -> Iterator[None]:
    """Record in the timeline which workers die or return while the engine handles an event in this block."""
    workers = engine.workers
    match event:
        case ev.Joined():
            yield
            timeline.record_alive(event.worker, now)
        case ev.Left() if event.died and event.worker in workers and not engine.ended:
            yield
            timeline.record_death(event.worker, now)
        case ev.Tick():
            # Skip refused workers: they send no heartbeats, but are not dead.
            were_alive = {name: worker for name, worker in workers.items() if worker.alive and not worker.failure}
            yield
            for name, worker in were_alive.items():
                if worker.alive:
                    timeline.record_alive(name, now)
                else:
                    _record_silence(name, sessions.get(name), timeline, now - worker.last_seen, now)
        case _:
            yield


def _record_silence(name: str, session: Session | None, timeline: Timeline, silent_s: float, now: float) -> None:
    timeline.record_death(name, now)
    if session is not None and session.presence is not None:
        session.presence.fell_silent(silent_s)


def check_sites(engine: Engine, members: Iterable[Session]) -> ev.Broken | None:
    """Return the failure of a new job without sites whose workers are all sites. It would only block the queue."""
    if engine.phase is not Phase.STATISTICS or engine.job.data.sites:
        return None
    sites = [session.join.site for session in members]
    if sites and all(sites):
        return ev.Broken(f"all workers have their own data (--site), but {_LACKS_SITES}", "job")
    return None
