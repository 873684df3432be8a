"""The time and the effects of the event that the engine is handling.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from paramserver.server.engine.events import Effect


class EventContext:
    """All parts of an engine share one context, and `Engine.handle` resets it for each event.

    Status queries and other code that runs between events must take the time as an argument instead.
    """

    __slots__ = ("effects", "now")

    def __init__(self, now: float = 0.0) -> None:
        #: The time of the event, in monotonic seconds. After the job has ended, the time of its end.
        self.now = now
        #: The effects that the event has caused so far, in order.
        self.effects: list[Effect] = []
