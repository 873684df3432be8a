"""A model whose θ is a ledger: it records which gradients it contains, and the version and worker of each.

    count[shard, step]  how often the gradient is in θ: 0 or 1
    at[shard, step]     the version of θ that it was computed at, plus 1
    by[shard, step]     the number of the worker process that computed it
    chain               changed by a function of its value, shard and step, so its bits show the order of sums

Some jobs also have a table with a row for each gradient, see `table`.

The first three are integers, so they are exact in any order. In a weighted job, they are multiplied by the weight.
With several servers, each part of θ is a separate ledger,
so the servers' records of a gradient can be compared.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from paramserver.models.loading.access import Access
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import HeldOut, Job
from paramserver.wire.tensors.embeddings import Keys, Table
from paramserver.wire.tensors.layout import Array, Layout
from paramserver.worker.exchange.initial import EarlierState
from paramserver.worker.scoring import RowRequest, Split
from tests.support.oracles.tree_order import tree_sum

CHAIN = 4

_CHAIN = np.linspace(-1.0, 1.0, CHAIN)


def options_of(job: Job) -> Mapping[str, Any]:
    """Return the options of a job's ledger. A program's job has no options, so its seed holds the job's number."""
    if job.program is None:
        return job.task.options
    steps = (job.program.tensors["ledger"][0] // job.server.servers - CHAIN) // (3 * job.data.shards)
    return {"number": job.train.seed, "steps": steps, "in_one": True, "rows": bool(job.program.tables)}


def most_steps(updates: int) -> int:
    """Return how many steps a ledger needs if one shard may make all updates, with empty steps in between."""
    return 3 * updates // 2 + 2


class Shape:
    """The sizes of a job's ledger. With several servers, θ has one ledger for each."""

    def __init__(self, job: Job) -> None:
        options = options_of(job)
        self.number = int(options["number"])
        self.shards = job.data.shards
        #: The most steps that a shard can take, even after the job was extended.
        self.steps = int(options["steps"])
        #: The number of updates of a job whose shards share its steps; otherwise 0.
        self.updates = job.train.updates or job.train.weighted * (job.train.steps or 0) * self.shards
        self.momentum = job.optimizer.momentum
        #: The number of updates that make one step. Plain SGD needs no rounds outside sync, because the jobs add up.
        is_plain = not (self.momentum or job.optimizer.clip_norm)
        self.round_size = 1 if job.train.mode == "sync" or is_plain else self.shards
        #: Rows count their ages in steps.
        self.updates_per_step = 1 if job.train.mode == "sync" else self.shards
        self.parts = job.server.servers
        self.has_rows = bool(options.get("rows"))
        #: The most rows that one server may keep; 0 for no limit.
        self.max_rows = math.ceil(job.server.table_max_rows / self.parts)
        sizes = (self.shards, self.steps)
        self._ledger = Layout([("at", sizes), ("by", sizes), ("count", sizes), ("chain", (CHAIN,))], "float64")
        #: Elements of a part.
        self.size = self._ledger.size
        self._places = [(t.name, slice(t.offset, t.offset + t.size), t.shape) for t in self._ledger.tensors]
        # A single small tensor is partitioned in the middle. Otherwise partitions begin between tensors.
        whole = (
            [("ledger", (self.parts * self.size,))]
            if options["in_one"]
            else [(f"{part} {t.name}", t.shape) for part in range(self.parts) for t in self._ledger.tensors]
        )
        self.layout = Layout(whole, "float64")
        # The oracle follows steps without data only with `updates`, or in rounds without backups, as with momentum.
        allows_gaps = self.momentum > 0 if job.train.mode == "sync" else self.updates and not job.train.weighted
        self._has_gaps = job.program is not None and allows_gaps and self.shards > 1

    def has_data(self, shard: int, step: int) -> bool:
        """Return whether a step has a gradient. Otherwise its program pushes None."""
        return not self._has_gaps or (shard + step) % 3 != 1

    def views(self, part: Array) -> dict[str, Array]:
        """Return the tensors of one ledger as views of it."""
        return {name: part[place].reshape(shape) for name, place, shape in self._places}

    def cut(self, flat: Array) -> list[Array]:
        """Return the parts of a flat vector."""
        return list(flat.reshape(self.parts, self.size))

    def first(self) -> list[Array]:
        """Return the parts of the initial θ. They contain no gradients, and each has a different chain."""
        parts = [np.zeros(self.size) for _ in range(self.parts)]
        for number, part in enumerate(parts):
            self.views(part)["chain"][:] = _CHAIN + self.number + number / 8
        return parts

    def flat(self, tensors: dict[str, Array]) -> Array:
        """Pack the model's tensors into one vector."""
        flat = np.empty(self.layout.size)
        for name, view in self.layout.views(flat).items():
            view[...] = tensors[name]
        return flat


def samples(shard: int, step: int) -> int:
    """Return a number of examples. It is a power of two, so dividing by it is exact."""
    return 1 << (shard + step) % 3


def rows(shard: int, site: int) -> int:
    """Return how many examples a shard has: about as many as the others of its site, so that shards move by speed."""
    return 4 + shard % 3 + 10 * site


def header(shape: Shape, theta: Array, version: int, shard: int, step: int, by: int) -> Array:
    """Return the summed gradient of (shard, step) at a part of θ. The update subtracts it."""
    part = np.zeros(shape.size)
    if not shape.has_data(shard, step):
        return part
    views = shape.views(part)
    views["at"][shard, step] = -(version + 1)
    views["by"][shard, step] = -by
    views["count"][shard, step] = -1.0
    views["chain"][:] = np.sin(shape.views(theta)["chain"] * (shard + 1) + step) * samples(shard, step)
    return part


def key_of(shape: Shape, shard: int, step: int) -> int:
    """Return the key of a gradient's row."""
    return shard * shape.steps + step


def loss(shape: Shape, theta: Array, shard: int, step: int) -> float:
    """Return the mean loss that a worker reports for (shard, step) from the first part of θ."""
    return math.sin(float(shape.views(theta)["chain"][0]) + 3 * shard + step) + 2.0


def validation_loss(shape: Shape, parts: Sequence[Array]) -> float:
    """Return the loss on the validation data, which depends on every part of θ; it goes up and down."""
    return math.sin(40 * math.fsum(value for part in parts for value in shape.views(part)["chain"])) + 2.0


def reference(shape: Shape) -> tuple[list[list[Array]], list[float]]:
    """Return θ, part by part, after every round of undisturbed synchronous training, and the losses.

    `by` is 1 throughout.
    """
    thetas: list[list[Array]] = []
    for first in shape.first():
        theta, velocity = first, np.zeros(shape.size)
        versions = [theta]
        for step in range(shape.steps):
            gradient = tree_sum([header(shape, theta, step, shard, step, 1) for shard in range(shape.shards)])
            velocity = velocity * shape.momentum + gradient if shape.momentum else gradient
            theta = theta - velocity
            versions.append(theta)
        thetas.append(versions)
    losses = []
    for step in range(shape.steps):
        total, summed = 0, 0.0
        for shard in range(shape.shards):
            if not shape.has_data(shard, step):
                continue
            total += samples(shard, step)
            # Avoid `sum`, which rounds floats differently since Python 3.12.
            summed += samples(shard, step) * loss(shape, thetas[0][step], shard, step)
        losses.append(summed / total)
    return thetas, losses


class GradientComputation:
    """The computation of a simulated worker. Imitates `paramserver.worker.compute.GradientComputation`."""

    def __init__(self, job: Job, access: Access) -> None:
        self.job = job
        #: The number of the worker's site; 0 without sites.
        self.site: int = access.objects["site"]
        self.shape = Shape(job)
        self.methods = BUILT_IN
        self.platform = pb.Platform(arithmetic="simulated")
        self.tables = {"rows": Table(1)} if self.shape.has_rows else {}
        self.own: dict[int, dict[str, Array]] = {}
        self._prepared = False
        #: This object also stands in for the job's data.
        self.data = self

    def prepare(self, stats: pb.DatasetStats, moments: Any) -> None:
        assert (stats.classes, moments) == (3, None)
        self._prepared = True

    def keys(self, shard: int, step: int) -> dict[str, Keys]:
        """Return the key of a gradient, and that of the shard's last one."""
        return {"rows": np.array([key_of(self.shape, shard, each) for each in (step, max(step - 1, 0))])}

    def has_independent_steps(self, _shard: int) -> bool:
        return True

    def divides_validation(self) -> bool:
        return bool(options_of(self.job).get("divided"))

    def earlier_state(self, _theta: dict[str, Any]) -> EarlierState:
        return EarlierState()

    def needs_all_rows(self, _shard: int) -> bool:
        return False

    def site_digests(self) -> tuple[str, str]:
        """Return digests that put the sites in the order of their numbers."""
        return str(self.site), str(self.site)

    def read_held_out(self, key: HeldOut) -> None:
        """Do nothing, because there is no data."""

    def forget(self, shard: int) -> None:
        """Do nothing, because no data is cached."""

    def shard_stats(self, shard: int) -> tuple[pb.ShardStats, None]:
        return pb.ShardStats(shard=shard, rows=rows(shard, self.site), features=2, classes=3), None

    def score(self, theta: dict[str, Array], key: Split, shard: int, block: int | None) -> RowRequest | pb.Scores:
        """Score θ without real data. Site or part i has one row, whose loss is higher by 2 ** i."""
        if self.tables and block is None:
            return RowRequest(0, {"rows": np.arange(self.shape.steps)})
        loss = validation_loss(self.shape, self.shape.cut(self.shape.flat(theta)))
        if key == "training":
            return pb.Scores(training=pb.ScoreSums(loss=loss, denominator=1))
        if not self.job.data.sites and not self.divides_validation():
            return pb.Scores(loss=loss)
        part = self.site if self.job.data.sites else shard
        return pb.Scores(**{key: pb.ScoreSums(weight=1, denominator=1, loss=loss + 2**part)})

    def initial(self, shard: int) -> dict[str, Array]:
        assert shard == 0
        assert self._prepared, "the dataset statistics comes before what needs it"
        first: dict[str, Array] = self.shape.layout.views(np.concatenate(self.shape.first()))
        return first
