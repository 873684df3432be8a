"""Converts the messages of pull_push.proto to jobs and flat vectors, and back."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping

import numpy as np

from paramserver.v1 import pull_push_pb2 as api
from paramserver.wire.errors import RequestError
from paramserver.wire.job.program import program_job
from paramserver.wire.job.schema import Job
from paramserver.wire.limits import MAX_ENTRIES
from paramserver.wire.tensors.layout import Array, Layout, is_finite
from paramserver.wire.transport.data_channel import MAX_BYTES


def job_of(request: api.CreateRequest) -> tuple[Job, bool]:
    """Return the job that a request describes, and whether it sets `reduce`.

    Raises:
        RequestError: if it is invalid.
    """
    try:
        settings = json.loads(request.settings_json or "{}")
    except (ValueError, RecursionError) as error:
        raise RequestError(f"settings_json is not valid JSON: {error}") from None
    if not isinstance(settings, dict):
        raise RequestError('settings_json must be a JSON object, such as {"optimizer": "adam"}')
    if not 1 <= request.workers <= MAX_ENTRIES:
        raise RequestError(f"workers is {request.workers}, but must be the number of ranks, from 1 to {MAX_ENTRIES:,}")
    for field, value in request.ListFields():
        if field.name in ("steps", "updates", "mode", "weighted", "learning_rate", "dtype"):
            if field.name in settings:
                raise RequestError(f"{field.name} is given twice: remove it from settings_json")
            settings[field.name] = value
    settings.setdefault("dtype", "float64")
    # Sort the names, because a map has no order.
    shapes = {name: tuple(request.init[name].shape) for name in sorted(request.init)}
    return program_job(shapes, {}, request.workers, True, settings), "reduce" in settings


def check_supported(job: Job, rank: int | None) -> None:
    """Check that unary calls can serve a job with this rank; None stands for a reader.

    Raises:
        RequestError: if they cannot.
    """
    if job.program is None or job.program.tables:
        raise RequestError("these calls support only the dense tensors of a program: use ps.connect for tables")
    if rank is None:
        return
    if (job.wire.push, job.wire.pull) != ("full", "full"):
        raise RequestError("these calls do not support compression: remove the settings push and pull")
    if not job.program.has_ranks:
        raise RequestError("the job was created with rank=None, but these calls need a rank for every worker")
    if rank >= job.data.shards:
        raise RequestError(f"rank is {rank}, but with workers = {job.data.shards}, the last is {job.data.shards - 1}")


def to_vector(
    field: str, tensors: Mapping[str, api.Tensor], layout: Layout, scale: int = 1, skipped: Collection[str] = ()
) -> Array:
    """Return `scale` times the tensors as a flat vector; `field` names them in errors. The `skipped` ones are 0.

    Raises:
        RequestError: if a name, a shape or a length is wrong, or a value is not finite.
    """
    flat = np.empty(layout.size, layout.dtype)
    views = layout.views(flat)
    if sorted([*tensors, *skipped]) != sorted(views):
        others = f" and skips {sorted(skipped)}" if skipped else ""
        raise RequestError(f"{field} has the tensors {sorted(tensors)}{others}, but θ has {sorted(views)}")
    # An overflow is reported below.
    with np.errstate(over="ignore", invalid="ignore"):
        for name, view in views.items():
            view[...] = 0 if name in skipped else _values(f"{field} {name!r}", tensors[name], view).reshape(view.shape)
        if scale != 1:
            flat *= scale
    if not is_finite(flat):
        raise RequestError(f"{field}: {layout.describe_not_finite(0, flat)}")
    return flat


def _values(label: str, tensor: api.Tensor, like: Array) -> Array:
    shape = list(like.shape)
    if list(tensor.shape) != shape:
        raise RequestError(f"{label} has the shape {list(tensor.shape)}, but θ has {shape}")
    # Read the field once, because protobuf copies the bytes each time.
    data = tensor.data
    if data and tensor.values:
        raise RequestError(f"{label} has both values and data: set one of them")
    if data:
        if len(data) != like.nbytes:
            raise RequestError(
                f"{label} has {len(data)} bytes, but the shape {shape} needs {like.nbytes} in {like.dtype.name}"
            )
        return np.frombuffer(data, like.dtype)
    if len(tensor.values) != like.size:
        raise RequestError(f"{label} has {len(tensor.values)} values, but its shape {shape} needs {like.size}")
    return np.fromiter(tensor.values, np.float64, like.size)


def check_size(layout: Layout, as_bytes: bool) -> None:
    """Check that θ fits in a message.

    Raises:
        RequestError: if it does not.
    """
    nbytes = layout.size * (layout.dtype.itemsize if as_bytes else 8)
    if nbytes > MAX_BYTES:
        raise RequestError(
            f"θ takes {nbytes:,} bytes, but a message holds {MAX_BYTES:,}: use float32 as bytes, or ps.connect"
        )


def to_response(flat: Array, layout: Layout, version: int, as_bytes: bool) -> api.PullResponse:
    """Return a response with a copy of θ."""
    response = api.PullResponse(version=version)
    for name, values in layout.views(flat).items():
        tensor = response.theta[name]
        tensor.shape.extend(values.shape)
        if as_bytes:
            tensor.data = values.tobytes()
        else:
            tensor.values.extend(values.ravel().tolist())
    return response
