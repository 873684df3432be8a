"""The answer to `Timeline`: who computed when, and the loss curve."""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.history import POINTS_PER_REPLY
from paramserver.server.controller.timeline import KEPT, Span
from paramserver.v1 import paramserver_pb2 as pb


def describe_timeline(run: Controller, request: pb.TimelineRequest) -> pb.TimelineResponse:
    """Return as much of a job's timeline and loss curve as the request asks for."""
    numbers: dict[str, int] = {}

    def messages(spans: Iterable[Span]) -> list[pb.Span]:
        return [
            pb.Span(
                worker=numbers.setdefault(name, len(numbers)), shard=shard, step=step, start=start, end=end, lost=lost
            )
            for name, shard, step, start, end, lost in spans
        ]

    began = run.engine.train_started
    reply = pb.TimelineResponse(job_id=run.job_id, spans=messages(run.timeline.since(began, request.max_spans or KEPT)))
    if not run.engine.ended:
        reply.unfinished.extend(messages(run.timeline.unfinished(began, run.clock())))
    reply.workers.extend(numbers)
    reply.deaths.extend(pb.Death(worker=name, start=start, end=end) for name, start, end in run.timeline.deaths(began))
    if most := min(request.max_points, POINTS_PER_REPLY):
        reply.steps[:], reply.losses[:] = run.history.curve(most)
        reply.validations.extend(run.history.some_validations(most))
    return reply
