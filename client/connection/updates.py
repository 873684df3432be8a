"""The progress of a job, as `watch` yields it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from paramserver.client.connection.status import Status
from paramserver.client.progress.words import name_of_loss
from paramserver.v1 import paramserver_pb2 as pb


class Point(NamedTuple):
    """The state of the job after `step` steps.

    Attributes:
        step: number of steps that the job has finished.
        version: number of updates of θ.
        seconds: time since training began.
        loss: mean of the shards' last losses; NaN in private training. Outside `sync`, it can be far below θ's loss.
        samples: examples in all gradients applied so far.
        epoch: passes over the data so far.
    """

    step: int
    version: int
    seconds: float
    loss: float
    samples: int
    epoch: float = 0.0


class Validation(NamedTuple):
    """The scores of the parameters on the validation data, after `step` steps."""

    step: int
    #: The version of θ that was scored.
    version: int
    #: Time since training began.
    seconds: float
    #: Passes over the data so far.
    epoch: float
    #: Mean over the validation data; NaN if it is not finite.
    loss: float
    #: The model's metrics by name, such as `accuracy`.
    metrics: dict[str, float]

    @property
    def scores(self) -> dict[str, float]:
        """The loss and the metrics."""
        return {"loss": self.loss, **{name: value for name, value in self.metrics.items() if name != "loss"}}

    def record(self) -> dict[str, Any]:
        """Return a dict for JSON: the scores are under `validation`, and null if they are not finite."""
        scores = {name: value if math.isfinite(value) else None for name, value in self.scores.items()}
        position = {"step": self.step, "version": self.version, "seconds": self.seconds, "epoch": self.epoch}
        return {**position, "validation": scores}


@dataclass(frozen=True, eq=False, repr=False)
class Update:
    """The progress of a job, which `train` passes to its `progress` callback several times a second."""

    #: The complete status of the server, as returned by `Client.status`.
    status: Status
    #: The points of the history since the last update.
    points: list[Point]
    #: The validations since the last update.
    validations: Sequence[Validation] = ()

    @property
    def state(self) -> str:
        """`waiting`, `statistics` and `initialise` before training, `train`, then `done`, `stopped` or `failed`."""
        return self.status.state

    @property
    def step(self) -> int:
        """Number of steps that the job has finished."""
        return self.status.step

    @property
    def total_steps(self) -> int:
        """Number of steps of the job; 0 until it is known."""
        return self.status.total_steps

    @property
    def epoch(self) -> float:
        """Number of passes over the data."""
        return _epochs_after(self.step, self.status)

    @property
    def loss(self) -> float | None:
        """The loss of the last step, or at the end what `Result.loss` has; None before the first step."""
        return self.status.loss if self.status.HasField("loss") else None

    @property
    def seconds(self) -> float:
        """Duration of training so far."""
        return self.status.seconds

    def __repr__(self) -> str:
        loss = "" if self.loss is None else f", {name_of_loss(self.status.is_loss_recent)} {self.loss:.6g}"
        why = f": {self.status.reason}" if self.state == "failed" else ""
        return f"Update({self.state}, step {self.step} of {self.total_steps or '?'}{loss}{why})"


def as_update(
    status: Status,
    points: Iterable[pb.Point],
    validations: Iterable[pb.Validation],
    after_step: int = 0,
    after_validation: int = 0,
) -> Update:
    """Build an update from messages. Keep points after `after_step` and validations after `after_validation`."""
    return Update(
        status,
        [
            Point(
                point.step, point.version, point.seconds, point.loss, point.samples, _epochs_after(point.step, status)
            )
            for point in points
            if point.step > after_step
        ],
        [as_validation(each) for each in validations if each.version > after_validation],
    )


def _epochs_after(steps: int, status: Status) -> float:
    """Return the number of passes over the data in the first steps; 0 until the workers have read the data."""
    if not status.steps_per_epoch:
        return 0.0
    return min(steps / status.steps_per_epoch, status.total_epochs or math.inf)


def as_validation(message: pb.Validation) -> Validation:
    """Convert a protobuf message to a `Validation`."""
    metrics = {metric.name: metric.value for metric in message.metrics}
    return Validation(message.step, message.version, message.seconds, message.epoch, message.loss, metrics)
