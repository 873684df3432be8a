"""The warnings about a job's result. Every viewer gets them from here, and snapshots include them.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.server.engine import events as ev
from paramserver.server.engine.context import EventContext
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Topic

#: Begins every message about a divergence.
DIVERGED = "the run diverged"
#: Begins the warning about a job that has lost saved updates to a damaged snapshot.
FELL_BACK = "the job fell back to an older snapshot"
#: Begins the warning about a built-in model that has learnt nothing.
NO_BETTER_THAN_CONSTANT = "the model is no better than a constant"
#: Begins the same warning about a program.
LOSS_NOT_FALLEN = "the loss has not fallen"

#: The phrase that each topic adds to a job's reason. "stalled" needs none, because the reason already says so.
_SUMMARIES: Mapping[Topic, str] = {
    "fallback": FELL_BACK,
    "diverged": DIVERGED,
    "no_gain": NO_BETTER_THAN_CONSTANT,
    "never_pushed": "some ranks took no part",
    "trained_alone": "some ranks trained alone",
}
_PROGRAM_SUMMARIES: Mapping[Topic, str] = {**_SUMMARIES, "no_gain": LOSS_NOT_FALLEN}


class ResultWarnings:
    """At most one warning for each topic. A warning is withdrawn when it is no longer true of θ.

    A warning keeps its text until it is withdrawn, so that a viewer can tell whether it has already shown it.
    """

    def __init__(self, texts: Mapping[Topic, str], context: EventContext) -> None:
        self._context = context
        self.texts = dict(texts)
        #: The topics that the workers have been told of. A warning that comes and goes must not flood their logs.
        self._announced = set(texts)

    def __contains__(self, topic: Topic) -> bool:
        return topic in self.texts

    def add(self, topic: Topic, text: str) -> None:
        """Add a warning, unless its text is empty or its topic has one."""
        if not text or topic in self.texts:
            return
        self.texts[topic] = text
        if topic not in self._announced:
            self._announced.add(topic)
            self._context.effects.append(ev.AnnounceWarning(text))

    def withdraw(self, topic: Topic) -> None:
        """Remove the warning of a topic, if it has one."""
        self.texts.pop(topic, None)


def list_warnings(texts: Mapping[Topic, str], state: str, reason: str) -> dict[Topic, str]:
    """Return the warnings that viewers see for a job in this state. A failure hides all but the fallback warning."""
    if state == "failed":
        kept: dict[Topic, str] = {topic: text for topic, text in texts.items() if topic == "fallback"}
        return {"failed": f"the job has failed: {reason}", **kept}
    # A divergence already explains why a model is no better than a constant.
    return {topic: text for topic, text in texts.items() if not (topic == "no_gain" and "diverged" in texts)}


def qualified_reason(job: Job, reason: str, texts: Mapping[Topic, str]) -> str:
    """Return why a job has ended, with a few words on its gravest warning, so that it does not read as a success."""
    summaries = _SUMMARIES if job.program is None else _PROGRAM_SUMMARIES
    for topic, summary in summaries.items():
        if topic in texts:
            return f"{reason.removesuffix(f', but {summary}')}, but {summary}"
    return reason
