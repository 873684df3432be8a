"""The loss history of a job, in columns: a million steps take tens of megabytes instead of hundreds.

Validations are much rarer than steps, and have any number of scores, so they are kept as messages.

Every snapshot contains the history, so its size is bounded: when it grows long, its older half is thinned out.
"""

from __future__ import annotations

import bisect
from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self, TypeVar

import numpy as np

from paramserver.server.engine.events import Progress, Validated
from paramserver.snapshots.snapshot import HISTORY_COLUMNS
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.limits import MAX_HISTORY_POINTS
from paramserver.wire.tensors.layout import Array

T = TypeVar("T")

#: Maximum number of points per reply, so that no message grows with the length of a run.
POINTS_PER_REPLY = 10_000

#: At this number of validations, their older half is thinned out. Clients that watch the job thus miss none.
MAX_VALIDATIONS = 10_000


class History:
    """One point for every step that the job has finished, and the validations."""

    def __init__(self) -> None:
        #: Keyed by the field names of `pb.Point`.
        self._columns: dict[str, array[Any]] = {name: array(code) for name, code in HISTORY_COLUMNS.items()}
        self._steps = self._columns["step"]
        #: The validations, in the order of their versions.
        self.validations: list[pb.Validation] = []
        self._largest_validation = 0

    @classmethod
    def of(cls, columns: Mapping[str, Array], validations: Iterable[pb.Validation] = ()) -> Self:
        """Build a history from the result of `History.columns` and from these validations.

        Raises:
            KeyError: if a column is missing.
        """
        history = cls()
        history.validations = list(validations)
        for name, column in history._columns.items():
            column.frombytes(columns[name].astype(column.typecode).tobytes())
        return history

    @property
    def nbytes(self) -> int:
        """The approximate size in a snapshot."""
        return 8 * len(self._columns) * len(self._steps) + (200 + self._largest_validation) * len(self.validations)

    def columns(self, until: int | None = None) -> dict[str, Array]:
        """Return a copy of every column, up to the step `until`: uint64 or float64, one element per point."""
        count = len(self._steps) if until is None else bisect.bisect_right(self._steps, until)
        return {name: np.array(column[:count], dtype=column.typecode) for name, column in self._columns.items()}

    def record(self, progress: Progress) -> None:
        """Add a point. Steps must increase."""
        if len(self._steps) >= MAX_HISTORY_POINTS:
            old = MAX_HISTORY_POINTS // 2
            kept_indices = [*evenly_spaced(np.array(self._steps[:old]), old // 2), *range(old, len(self._steps))]
            for name, values in self.columns().items():
                column = self._columns[name]
                del column[:]
                column.frombytes(values[kept_indices].tobytes())
        self._columns["step"].append(progress.step)
        self._columns["version"].append(progress.version)
        self._columns["loss"].append(progress.loss)
        self._columns["samples"].append(progress.samples)
        self._columns["seconds"].append(progress.elapsed_s)

    def record_validation(self, effect: Validated, best_version: int) -> None:
        """Add a validation. Thinning never removes the validation of `best_version`."""
        if len(self.validations) >= MAX_VALIDATIONS:
            old = self.validations[: MAX_VALIDATIONS // 2]
            kept_indices = set(evenly_spaced(np.array([each.step for each in old]), len(old) // 2))
            self.validations[: len(old)] = [
                each for i, each in enumerate(old) if i in kept_indices or each.version == best_version
            ]
        scored = effect.scored
        self.validations.append(
            pb.Validation(
                step=scored.step,
                version=scored.version,
                seconds=effect.elapsed_s,
                epoch=effect.epochs,
                loss=scored.loss,
                metrics=[pb.Metric(name=name, value=value) for name, value in scored.metrics],
            )
        )
        self._largest_validation = max(self._largest_validation, self.validations[-1].ByteSize())

    def find_validation(self, version: int) -> pb.Validation | None:
        """Return the validation of a version; None if there is none."""
        place = bisect.bisect_left(self.validations, version, key=lambda each: each.version)
        candidates = self.validations[place : place + 1]
        return candidates[0] if candidates and candidates[0].version == version else None

    def validations_after(self, version: int) -> list[pb.Validation]:
        """Return the validations of versions after `version`, at most `POINTS_PER_REPLY`."""
        start = bisect.bisect_right(self.validations, version, key=lambda each: each.version)
        return self.validations[start : start + POINTS_PER_REPLY]

    def curve(self, limit: int) -> pb.TimelineResponse:
        """Return at most `limit` steps, each with the mean loss since the one before, and as many validations."""
        count = len(self._steps)
        width = _stride(count, limit)
        starts = np.arange(0, count, width)
        ends = np.minimum(starts + width, count)
        with np.errstate(all="ignore"):
            means = np.add.reduceat(np.array(self._columns["loss"]), starts) / (ends - starts)
        return pb.TimelineResponse(
            steps=[self._steps[end - 1] for end in ends.tolist()],
            losses=means.tolist(),
            validations=[pb.Validation(step=each.step, loss=each.loss) for each in downsample(self.validations, limit)],
        )

    def after(self, step: int) -> list[pb.Point]:
        """Return the points of the steps after `step`, at most `POINTS_PER_REPLY`."""
        start = bisect.bisect_right(self._steps, step)
        points = zip(*(column[start : start + POINTS_PER_REPLY] for column in self._columns.values()), strict=True)
        return [
            pb.Point(step=step, version=version, loss=loss, samples=samples, seconds=seconds)
            for step, version, loss, samples, seconds in points
        ]


def downsample(values: Sequence[T], limit: int) -> list[T]:
    """Return at most `limit` evenly spaced values, including the last one."""
    width = _stride(len(values), limit)
    return [*values[width - 1 : -1 : width], *values[-1:]]


def _stride(count: int, limit: int) -> int:
    """Return the size of at most `limit` groups. It is a power of two, so groups stay stable as the history grows."""
    return 1 << (max(0, count - 1) // limit).bit_length()


def evenly_spaced(steps: Array, count: int) -> list[int]:
    """Return the indices of at most `count` evenly spaced steps, starting with the first; `steps` must increase."""
    first = int(steps[0])
    span = int(steps[-1]) - int(steps[0]) + 1
    places = (steps.astype(np.int64) - first) * count // span
    return [int(index) for index in np.unique(places, return_index=True)[1]]
