"""A step of a private job: the batch is sampled in secret, and the gradient of each example is clipped."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.framework_model import reads_examples
from paramserver.models.model import Layer, Model, Params, call, loss_and_gradient
from paramserver.wire.errors import NotFinite
from paramserver.wire.job.privacy import expected_batch_size, secret_uniform
from paramserver.wire.tensors.layout import Array
from paramserver.worker.data.job_data import JobData

#: Per-example gradients are computed in blocks of about this many values.
_BLOCK_VALUES = 1 << 22


def private_gradient(
    model: Model, data: JobData, theta: Params, shard: int, step: int, key: bytes, clip: float
) -> tuple[Params, int]:
    """Return the mean clipped gradient of a secret batch, and the expected number of samples that it is divided by."""
    shard_data = data.shard(shard)
    all_rows = data.stats.rows
    rate = expected_batch_size(data.job.data.batch_size, all_rows) / all_rows
    rows = poisson_sample(key, shard, step, shard_data.rows, rate)
    samples = max(1, round(rate * shard_data.rows))
    if not rows.size:
        return {name: np.zeros_like(values) for name, values in theta.items()}, samples
    with data.in_step(shard, step):
        total = clipped_sum(model, theta, shard_data.batch_of(rows, step), rows, clip)
    return {name: np.asarray(total[name] / samples, theta[name].dtype) for name in theta}, samples


def poisson_sample(key: bytes, shard: int, step: int, rows: int, rate: float) -> NDArray[np.int64]:
    """Return the rows of a batch in ascending order. Each row of the shard is included with probability `rate`."""
    return np.flatnonzero(secret_uniform(key, f"batch {shard} {step}", rows) <= rate)


def clipped_sum(model: Model, params: Params, batch: Batch, rows: NDArray[np.int64], clip: float) -> Params:
    """Return the sum of the gradients of all examples in float64, each scaled down to a norm of at most `clip`.

    `rows` holds each example's index in its shard, which seeds its random numbers.

    Raises:
        ModelError: if the model fails, or a gradient is not finite.
    """
    has_layers = callable(getattr(model, "dense_layers", None))
    if has_layers and (layers := call(model, "dense_layers", params, batch)) is not None:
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
