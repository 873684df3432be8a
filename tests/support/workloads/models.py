"""The models and data of the conformance suite."""

from __future__ import annotations

from typing import Any, ClassVar

import numpy as np
from scipy.sparse import csr_array

from paramserver.models.batches import Batch
from paramserver.models.loading.access import Access
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.saved_model import SavedModel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job

ROWS = 96


def points() -> tuple[Any, Any]:
    """96 points in five dimensions, of three classes in no order."""
    chance = np.random.default_rng(7)
    y = chance.permutation(np.arange(ROWS) % 3)
    return chance.normal(size=(ROWS, 5)) + y[:, None], y


def numbers() -> tuple[Any, Any]:
    """The numbers of the rows."""
    return np.arange(ROWS, dtype=np.float64)[:, None], np.zeros(ROWS)


def ratings() -> tuple[Any, Any]:
    """Ratings of 9 films (keys 20 to 28) by 12 users (keys 0 to 11). Each CSR row has two ones."""
    chance = np.random.default_rng(8)
    pairs = np.column_stack([chance.integers(0, 12, ROWS), chance.integers(20, 29, ROWS)])
    return csr_array((np.ones(2 * ROWS), pairs.ravel(), np.arange(0, 2 * ROWS + 1, 2))), chance.normal(3, 1, ROWS)


class Wide:
    """A small tensor, and a large one that takes two chunks even on each of three servers."""

    def init(self, rng: np.random.Generator, batch: Batch) -> dict[str, Any]:  # noqa: ARG002
        return {"a": rng.standard_normal(1_600_000).astype(np.float32), "b": np.zeros((3, 5), np.float32)}

    def loss_and_grad(self, params: dict[str, Any], batch: Batch) -> tuple[float, dict[str, Any]]:
        mean = batch.x.mean(axis=0)
        return float(mean[0]), {"a": params["a"] * mean[1], "b": np.tile(mean, (3, 1)) - params["b"]}


class Odd:
    """Tensors of odd sizes, so that several servers share buckets of a codec. Neighbouring values differ widely."""

    SHAPES: ClassVar[dict[str, tuple[int, ...]]] = {"a": (2501,), "b": (7, 331), "c": (1999,)}

    def init(self, rng: np.random.Generator, batch: Batch) -> dict[str, Any]:  # noqa: ARG002
        return {name: (rng.standard_normal(shape) ** 3).astype(np.float32) for name, shape in self.SHAPES.items()}

    def loss_and_grad(self, params: dict[str, Any], batch: Batch) -> tuple[float, dict[str, Any]]:
        mean = batch.x.mean(axis=0)
        return float(mean[0]), {name: values * mean[1] - mean[2] for name, values in params.items()}


class Tally:
    """Counts in θ how often every row was in a batch: integers in float64, whose sums are exact in any order."""

    def init(self, rng: np.random.Generator, batch: Batch) -> dict[str, Any]:  # noqa: ARG002
        return {"seen": np.zeros(ROWS), "all": np.zeros(1)}

    def loss_and_grad(self, params: dict[str, Any], batch: Batch) -> tuple[float, dict[str, Any]]:  # noqa: ARG002
        # The server multiplies a mean by the number of rows; a power of two loses nothing.
        seen = np.bincount(batch.x[:, 0].astype(int), minlength=ROWS) / batch.n
        return 1.0, {"seen": seen, "all": np.ones(1)}


def pretrained_model() -> SavedModel:
    """A pretrained factorization machine of rank 3. It has rows for every second word, and has used local steps."""
    chance = np.random.default_rng(9)
    sections = {"task": {"use": "factorization_machine"}, "data": {"source": "yesterday"}, "train": {"local_steps": 2}}
    job = Job.from_dict(sections)
    keys = np.arange(0, 80, 2)
    theta = {"b": chance.normal(size=1), "w.keys": keys, "v.keys": keys}
    theta |= {"w.rows": chance.random((40, 3)), "v.rows": chance.random((40, 4))}
    theta["memory"] = np.array([200.0, 40.0, 45.0])
    theta["column_memory"] = np.ones((1, 2))
    return SavedModel(job, Encoding(job.data, pb.DatasetStats(features=80, classes=2, sparse=True)), theta)


PRETRAINED = "session:yesterday"
#: What the jobs in the feature table may access.
ACCESS = Access.unrestricted(objects={PRETRAINED: pretrained_model()})

OWN_POINTS = "session:own_points"
#: What the workers of each site may access: 56 of the points, or the other 40.
SITES = {
    name: Access.unrestricted(objects={OWN_POINTS: tuple(each[rows] for each in points())})
    for name, rows in (("north", slice(56)), ("south", slice(56, None)))
}
