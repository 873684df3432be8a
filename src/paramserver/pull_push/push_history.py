"""Remembers a worker's pushes, so that it can tell which of them a broken connection or a rollback has lost."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import describe_rollback
from paramserver.worker.program_session import Step


class PushHistory:
    """What one worker has pushed, and what it knows of the server's θ. It only keeps records, and never waits or logs.

    Args:
        step_number: returns the number by which the program knows a step.
    """

    def __init__(self, step_number: Callable[[pb.Assignment], int]) -> None:
        self._step_number = step_number
        #: The last push, until its outcome is known. In rounds, the next step is its confirmation.
        self.unconfirmed: pb.Assignment | None = None
        #: The server's answer to the last push; None if none has arrived.
        self.outcome: pb.Acknowledged | pb.Refusal | None = None
        #: The newest rollback that the server has described.
        self.rollback = pb.Rollback()
        #: The step of the last push of each shard, unless it was refused.
        self._pushed_steps: dict[int, int] = {}
        #: The last step of each shard that is known to be applied. Cleared when a rollback is reported.
        self._applied_steps: dict[int, int] = {}
        #: The last step that the server has assigned, of each shard.
        self._assigned_steps: dict[int, int] = {}
        #: Whether the server has rolled back to a snapshot, and the program has not yet begun to repeat its steps.
        self._has_rolled_back = False
        #: The version of θ in the last step, plus one if the server has acknowledged an update since.
        self._version = 0
        self._is_push_empty = False
        #: `Rollback.term` at the first step since this worker last reported a rollback; None before that step.
        self._first_term: int | None = None
        #: Whether the server logs the pushes. θ can then be ahead of the disk, but only by unconfirmed pushes.
        self._is_logged = False

    @property
    def shards(self) -> list[int]:
        """The shards whose clocks `describe_lost` needs."""
        return sorted({*self._pushed_steps, *self._applied_steps})

    def record_step(self, step: Step) -> None:
        """Note that the server has assigned a step, which confirms the earlier steps of its shard."""
        shard = step.assignment.shard
        pushed_step = self._pushed_steps.get(shard)
        if pushed_step is not None and pushed_step < step.assignment.step:
            self._applied_steps[shard] = pushed_step
        self._assigned_steps[shard] = step.assignment.step
        if self._first_term is None:
            self._first_term = self.rollback.term
        self._is_logged = not step.is_in_round and step.job.server.durability == "log"
        self._version = step.version
        self.unconfirmed = None

    def record_push(self, assignment: pb.Assignment, is_empty: bool) -> None:
        """Note that a gradient is being sent. An empty one has no examples, so it makes no update."""
        if self._has_rolled_back:
            self._pushed_steps = {}
            self._has_rolled_back = False
        self._pushed_steps[assignment.shard] = assignment.step
        self.unconfirmed = assignment
        self.outcome = None
        self._is_push_empty = is_empty

    def record_outcome(self, outcome: pb.Acknowledged | pb.Refusal) -> None:
        """Note the server's answer to a push."""
        if self.unconfirmed is not None and is_same_step(outcome, self.unconfirmed):
            self.unconfirmed = None
            self.outcome = outcome
            if isinstance(outcome, pb.Acknowledged):
                self._applied_steps[outcome.shard] = outcome.step
                self._version += 0 if self._is_push_empty else 1
        if isinstance(outcome, pb.Refusal):
            self._pushed_steps.pop(outcome.shard, None)

    def record_rollback(self) -> None:
        """Note that the user is being told of a rollback, after which the program repeats its steps."""
        self._has_rolled_back = True
        self._applied_steps = {}
        self.unconfirmed = None
        self.mark_rollback_reported()

    def mark_rollback_reported(self) -> None:
        """Mark the current rollback as reported. Tracking restarts at the next step."""
        self._first_term = None

    @property
    def is_rollback_new(self) -> bool:
        """Whether the server knows of a rollback that came after this worker's first step, and is unreported."""
        if self._is_logged or self._first_term is None:
            return False
        return self._first_term < self.rollback.lost_before_term

    def shows_rollback(self, step: Step) -> bool:
        """Return whether θ has gone back, given the first step after reconnecting."""
        has_older_version = step.version < self._version and not self._is_logged
        clocks = {step.assignment.shard: step.assignment.step}
        return self.is_rollback_new or has_older_version or self.has_undone_pushes(clocks)

    def goes_back(self, assignment: pb.Assignment) -> bool:
        """Return whether a step comes before the last that this worker was assigned for its shard."""
        return assignment.step < self._assigned_steps.get(assignment.shard, 0)

    def was_pushed(self, assignment: pb.Assignment) -> bool:
        """Return whether a step is the last that this worker has pushed for its shard."""
        return self._pushed_steps.get(assignment.shard) == assignment.step

    def shows_outcome(self, assignment: pb.Assignment, pushed: pb.Assignment) -> bool:
        """Return whether the first step after reconnecting confirms a push, or repeats its step."""
        if assignment.shard == pushed.shard:
            # The shard is at an earlier step if the crash has also lost another worker's push.
            return assignment.step >= pushed.step
        # In a round, the steps of all shards have the same number.
        return self.was_pushed(assignment) and self._step_number(assignment) == self._step_number(pushed)

    def has_undone_pushes(self, clocks: Mapping[int, int]) -> bool:
        """Return whether a θ with these clocks lacks a push that the server has confirmed."""
        return any(step >= clocks.get(shard, math.inf) for shard, step in self._applied_steps.items())

    def describe_lost(self, clocks: Mapping[int, int]) -> str:
        """Describe the pushes missing from a server with these clocks, such as "the push of step 3"; empty if none."""
        last_steps = self._applied_steps | self._pushed_steps
        lost = {shard: step for shard, step in last_steps.items() if step >= clocks.get(shard, math.inf)}
        if not lost:
            return ""
        first = min(self._step_number(pb.Assignment(shard=shard, step=clocks[shard])) for shard in lost)
        last = max(self._step_number(pb.Assignment(shard=shard, step=step)) for shard, step in lost.items())
        return f"the push of step {last}" if first == last else f"the pushes of steps {first} to {last}"

    def describe_rollback(self, rollback: pb.Rollback) -> str:
        """Return the words that follow "θ" in a message about a rollback."""
        # Once the rollback is recorded, `_version` is the restored version, not the lost one.
        lost_version = max(0 if self._has_rolled_back else self._version, rollback.from_version)
        if lost_version <= rollback.to_version:
            # Only an empty push is lost.
            return f"has gone back to the saved version {rollback.to_version}"
        return describe_rollback(lost_version, rollback.to_version)


def is_same_step(one: pb.Assignment | pb.Acknowledged | pb.Refusal, other: pb.Assignment) -> bool:
    """Return whether two messages are about the same step of the same shard."""
    return (one.shard, one.step) == (other.shard, other.step)
