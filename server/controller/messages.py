"""Turns the small messages of a worker into events for the engine."""

from __future__ import annotations

from paramserver.server.engine import events as ev
from paramserver.server.partition.worker_session import Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import enum_name
from paramserver.wire.limits import MAX_TEXT_CHARS


def read_pull(session: Session, pull: pb.PullWork) -> list[ev.Event]:
    """Note which θ a worker has, and return the events of its request for work."""
    session.held = pull.held if pull.HasField("held") else None
    session.computing_s = pull.computing_s
    session.rows.clear()
    if pull.site.exact:
        return [ev.Identified(session.name, pull.site.exact, pull.site.unordered), ev.Pulled(session.name)]
    return [ev.Pulled(session.name)]


def read_scores(worker: str, scores: pb.Scores) -> ev.Scored:
    """Return the event for a worker's validation of θ."""
    metrics = tuple((metric.name, metric.value) for metric in scores.metrics)
    validation = scores.validation if scores.HasField("validation") else None
    test = scores.test if scores.HasField("test") else None
    training = scores.training if scores.HasField("training") else None
    return ev.Scored(
        worker, scores.shard, scores.term, scores.step, scores.version, scores.loss, metrics, validation, test, training
    )


def read_progress(worker: str, reading: pb.Reading) -> ev.ReadAdvanced:
    """Return the event for a worker's progress in reading data."""
    done_bytes = min(reading.done_bytes, reading.total_bytes)
    return ev.ReadAdvanced(worker, reading.reading_s, reading.finished, done_bytes, reading.total_bytes)


def read_failure(worker: str, failure: pb.Failure) -> ev.Failed:
    """Return the event for a worker that cannot take part in the job."""
    return ev.Failed(worker, failure.reason[:MAX_TEXT_CHARS], enum_name(pb.FailureKind, failure.kind))


def reported_timing(session: Session | None) -> ev.Timing | None:
    """Return what a worker has reported about the time of its last work; None if it is no longer connected."""
    return None if session is None else ev.Timing(session.computing_s, session.began_at)
