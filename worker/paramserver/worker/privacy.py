"""What a worker does differently in a private job: it samples in secret, clips each example, and hides its labels."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from paramserver.data.tables.csv_dialect import NUMBER
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, JobError, NotFinite
from paramserver.wire.job import Job
from paramserver.wire.labels import listed, to_send
from paramserver.wire.layout import Array
from paramserver.wire.privacy import secret_uniform
from paramserver.worker.models.builtin.linear import LinearRegression, LogisticRegression, SoftmaxRegression
from paramserver.worker.models.builtin.losses import Layer
from paramserver.worker.models.builtin.mlp import Mlp
from paramserver.worker.models.frameworks.framework_model import reads_examples
from paramserver.worker.models.model import Model, Params, call, loss_and_gradient
from paramserver.worker.shards.batches import Batch

#: Per-example gradients are computed in blocks of about this many values.
_BLOCK_VALUES = 1 << 22


def poisson_sample(key: bytes, shard: int, step: int, rows: int, rate: float) -> NDArray[np.int64]:
    """Return the rows of a batch in ascending order. Each row of the shard is included with probability `rate`."""
    return np.flatnonzero(secret_uniform(key, f"batch {shard} {step}", rows) <= rate)


def clipped_sum(model: Model, params: Params, batch: Batch, rows: NDArray[np.int64], clip: float) -> Params:
    """Return the sum of the gradients of all examples in float64, each scaled down to a norm of at most `clip`.

    `rows` holds each example's index in its shard, which seeds its random numbers.

    Raises:
        ModelError: if the model fails, or a gradient is not finite.
    """
    if (layers := _layers(model, params, batch)) is not None:
        return _clipped_by_layer(layers, params, clip)
    total = {name: np.zeros(values.shape) for name, values in params.items()}
    for stacked in _example_gradients(model, params, batch, rows):
        flat = {name: values.reshape(len(values), -1).astype(np.float64) for name, values in stacked.items()}
        factors = _clip_factors([_squared_norms(values) for values in flat.values()], clip)
        for name, values in flat.items():
            total[name] += (factors @ values).reshape(total[name].shape)
    return total


def _example_gradients(model: Model, params: Params, batch: Batch, rows: NDArray[np.int64]) -> Iterator[Params]:
    """Yield the gradients of a few examples at a time, stacked. The model never sees two examples together."""
    singles = [replace(batch.part(slice(i, i + 1)), place=(*batch.place, row)) for i, row in enumerate(rows.tolist())]
    size = max(1, _BLOCK_VALUES // sum(values.size for values in params.values()))
    for block in (singles[start : start + size] for start in range(0, batch.n, size)):
        if reads_examples(model) and (stacked := call(model, "example_gradients", params, block)) is not None:
            yield stacked
            continue
        for single in block:
            yield {name: values[None] for name, values in loss_and_gradient(model, params, single)[1].items()}


def _layers(model: Model, params: Params, batch: Batch) -> list[Layer] | None:
    """Return the layers of a built-in model, if they make up its whole gradient. Subclasses may change the loss."""
    if type(model) not in (LinearRegression, LogisticRegression, SoftmaxRegression, Mlp):
        return None
    has_other_terms = vars(model)["l2"] or vars(model)["alpha"] or "scale" in params
    return None if has_other_terms else call(model, "layers", params, batch)


def _clipped_by_layer(layers: list[Layer], params: Params, clip: float) -> Params:
    """Return `clipped_sum` without forming the gradient of each example, which is an outer product in each layer.

    Source: Goodfellow, "Efficient Per-Example Gradient Computations", 2015.
    """
    # `delta` belongs to the mean loss, so n undoes the mean. The 1 below is the input of the bias.
    n = len(layers[0].inputs)
    pairs = [(each.inputs.astype(np.float64), n * each.delta.reshape(n, -1).astype(np.float64)) for each in layers]
    factors = _clip_factors([(_squared_norms(inputs) + 1) * _squared_norms(delta) for inputs, delta in pairs], clip)
    total = {}
    for layer, (inputs, delta) in zip(layers, pairs, strict=True):
        total[layer.weight] = (inputs.T @ (factors[:, None] * delta)).reshape(params[layer.weight].shape)
        total[layer.bias] = factors @ delta
    return total


def _squared_norms(rows: Array) -> Array:
    return np.asarray(np.einsum("ij,ij->i", rows, rows))


def _clip_factors(squares: list[Array], clip: float) -> Array:
    norms = np.sqrt(np.sum(squares, axis=0))
    if not np.isfinite(norms).all():
        raise NotFinite("the gradient of an example is not finite")
    return np.asarray(clip / np.maximum(norms, clip))


def blank(batch: Batch) -> Batch:
    """Return a batch of zeros with the same shapes, so that the initial parameters cannot depend on the data."""
    return replace(batch, x=np.zeros_like(batch.x), y=np.zeros_like(batch.y), numbers=None, examples=None)


def check_delta(delta: float, rows: int) -> None:
    """Refuse a δ so large that publishing a random row would satisfy it."""
    if delta * rows >= 1:
        raise JobError(
            f"privacy.delta = {delta:g} is too large for {rows:,} rows: it must be well below 1 / rows, such as "
            f"{0.1 / rows:.0e}. If you use noise_for(), pass it the same delta"
        )


def check_and_hide_labels(job: Job, stats: pb.ShardStats, model: Model) -> None:
    """Refuse data that a private job cannot use, and replace the labels in `stats` with `privacy.classes`.

    Raises:
        DataError: if the shape of the model would depend on the values in the data.
    """
    assert job.privacy is not None
    for categories in stats.categories:
        column = stats.columns[categories.column] if stats.columns else categories.column
        raise DataError(
            f"column {column!r} has categories, which cannot be combined with privacy: the model would reveal which of "
            "them occur. Leave it out, or use pandas.get_dummies with a fixed list of categories; see docs/privacy.md"
        )
    # The columns of an array are called 0, 1, 2, …
    if any(NUMBER.fullmatch(name) and name != str(place) for place, name in enumerate(stats.columns)):
        raise DataError(
            "a column name is a number, so the header may be a private row, which the model would reveal: give every "
            "column a name with letters"
        )
    if stats.weight:
        raise DataError("row weights cannot be combined with privacy, because they are divided by their exact sum")
    if stats.sparse:
        raise DataError("sparse data cannot be combined with privacy: use dense rows with a fixed list of columns")
    if reads_examples(model):
        if stats.names:
            raise DataError("text targets cannot be combined with privacy: number the classes yourself, from 0")
        return
    classes = job.privacy.classes
    if not classes:
        if stats.names or _may_classify(model, stats):
            values = ', or set the option output = "value" to predict numbers' * isinstance(model, Mlp)
            raise DataError(
                "a private job cannot read its classes from the data: list all possible labels in privacy.classes, "
                f"such as [0, 1] or ['no', 'yes']{values}"
            )
        stats.classes, stats.labels[:], stats.label_type = 0, (), "float"
        return
    found = stats.names or stats.labels or range(stats.classes)
    if not found or not {*found} <= {*classes}:
        raise DataError(
            f"the data have a label that is not in privacy.classes ({listed(classes)}): list all possible labels, as "
            f"{'strings' if stats.names else 'whole numbers'}, exactly as they are in the data"
        )
    stats.classes = len(classes)
    if stats.names:
        stats.names[:] = map(str, classes)
    else:
        stats.labels[:] = to_send([*map(int, classes)])
        stats.label_type = "bool" if isinstance(classes[0], bool) else "whole"


def _may_classify(model: Model, stats: pb.ShardStats) -> bool:
    if isinstance(model, Mlp):
        return model.loss == "squared" and model.output != "value" and stats.classes > 0
    return isinstance(model, LogisticRegression | SoftmaxRegression)
