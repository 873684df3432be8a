"""Loads what a script gives to `train`, and checks that it matches what was submitted.

The files that the script imports are compared earlier, see `file_versions`. Checksums catch what that comparison
misses: different random numbers, and differences in files that the script reads.
"""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from paramserver.data.examples import Examples
from paramserver.data.user.script import given_by, name_of, program_of
from paramserver.wire.errors import ModelError
from paramserver.worker.models.frameworks.framework_model import FrameworkModel
from paramserver.worker.models.frameworks.trees import tree_leaves
from paramserver.worker.shards.batches import Batch

#: Random numbers differ in their last bits between kinds of processors, so an exact hash would not work.
#: Checksums of unrelated random numbers differ by about 1.
_TOLERANCE = 1e-3

#: How many examples of each data set are compared.
_COMPARED = 20
#: Position weights, which make a checksum depend on the order of the values. Their count is prime.
_PLACES = np.cos(np.arange(1009))

#: How error messages describe a mismatch of each checksum.
_WHAT = {
    "model": "other initial parameters",
    "layers": "a module with other layers or options",
    "loss": "another loss function",
    "data": "other data",
}

#: The data that came with a model, by their names in the job.
_script_data: WeakKeyDictionary[FrameworkModel, dict[str, Examples]] = WeakKeyDictionary()


def load_script_model(use: str, options: Mapping[str, Any], base: Path | None) -> FrameworkModel:
    """Return the model with a name such as `train.py:train(model)`; `script_data` then returns the data.

    Args:
        use: the name.
        options: `arguments` and `seed` of the script, see `script.given_by`, and its `checksums`.
        base: the folder of the script.

    Raises:
        ModelError: if the script cannot be run, or gives `train` something other than what was submitted.
    """
    program = program_of(use)
    objects = given_by(program, options.get("arguments", []), options.get("seed"), base)
    model = objects.get("model")
    if not isinstance(model, FrameworkModel):
        raise ModelError(f"{program} gives no module of PyTorch or function of JAX to its first call of train()")
    found = checksums(objects)
    for part, expected in options.get("checksums", {}).items():
        # Only the layers are compared by a hash.
        tolerance = 0.0 if part == "layers" else _TOLERANCE * (1 + abs(expected))
        if not abs(found.get(part, math.inf) - expected) <= tolerance:
            raise ModelError(
                f"{program} has {_WHAT.get(part, f'other {part} data')} on this worker. If the script reads a file or "
                "an environment variable, both must be the same on this machine. If it draws random numbers, give "
                "every generator a seed, as in torch.manual_seed(0)"
            )
    _script_data[model] = {name_of(program, part): each for part, each in objects.items() if part != "model"}
    return model


def script_data(model: FrameworkModel, name: str) -> Examples | None:
    """Return the data with this name that came with a model; None if there are none."""
    return _script_data.get(model, {}).get(name)


def checksums(objects: Mapping[str, Any]) -> dict[str, float]:
    """Return checksums of the model and of the data.

    `model` stands for all parameters, `layers` for the options of the layers, `loss` for the loss of some examples, and
    every other key for some examples of the data with this name.
    """
    model = objects["model"]
    theta = model.init(None, None)
    found = {"model": _checksum(model.whole_theta(theta, 0).values())}
    found["layers"] = float(int.from_bytes(hashlib.sha256(model.description.encode()).digest()[:6], "little"))
    for part, each in objects.items():
        if isinstance(each, Examples):
            rows = np.unique(np.linspace(0, len(each) - 1, _COMPARED, dtype=np.int64))
            with _same_random_numbers():
                found[part] = _checksum(tree_leaves(each.take(rows)))
            if part == "data":
                # If the loss function fails, the training reports the error.
                with suppress(Exception):
                    found["loss"] = model.evaluate(model.whole_tables(theta), Batch(rows, rows, examples=each))[0]
    return {part: value for part, value in found.items() if math.isfinite(value)}


def _same_random_numbers() -> Any:
    """Return a context in which PyTorch transforms draw the same numbers in every process."""
    if "torch" not in sys.modules:
        return nullcontext()
    from paramserver.worker.models.frameworks.torch_module import seeded

    return seeded(0)


def _checksum(arrays: Iterable[Any]) -> float:
    """Return the checksum of arrays. Each has equal weight, so that a large body cannot hide a new last layer."""
    total = 0.0
    for array in arrays:
        # Skip text, which has no checksum.
        with suppress(TypeError, ValueError):
            values = np.asarray(array, np.float64).ravel()
            values = values[np.isfinite(values)]
            if norm := float(np.linalg.norm(values)):
                whole = values.size // _PLACES.size * _PLACES.size
                sums = values[:whole].reshape(-1, _PLACES.size).sum(axis=0)
                sums[: values.size - whole] += values[whole:]
                total += float(sums @ _PLACES) / norm + math.log(norm)
    return total
