"""Converts the parameters of a built-in linear model between training and the units of the data.

Training sees standardised features and labels. Users get slopes and intercepts that apply to their unscaled data:
in results, in files, and from `Client.pull`. The parameters of all other models are the same on both sides.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from paramserver.tabular.category_weights import with_lowest_penalty
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.recipes import LINEAR_MODELS
from paramserver.tabular.shards.label_statistics import label_scaling
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array


def needs_unit_conversion(job: Job) -> bool:
    """Return whether the parameters that a job trains differ from those in the units of its data."""
    return job.task.use in LINEAR_MODELS and (job.data.standardize or job.data.standardize_label)


def has_linear_shapes(theta: Mapping[str, Array], encoding: Encoding) -> bool:
    """Return whether the parameter shapes match a linear model with the features of `encoding`."""
    if not {"w", "b"} <= theta.keys():
        return False
    return theta["w"].shape[:1] == (encoding.features,) and theta["b"].shape == (theta["w"].shape[1:] or (1,))


def to_data_units(job: Job, encoding: Encoding, theta: Mapping[str, Array]) -> dict[str, Array]:
    """Return trained parameters in the units of the data.

    Converted parameters are float64, because the intercept may cancel large products, as with dates.
    """
    if not needs_unit_conversion(job) or not theta:
        return dict(theta)
    features = encoding.scales()
    mean, deviation = label_scaling(encoding.stats) or (0.0, 1.0)
    scaled = {name: theta[name].astype(np.float64) * deviation for name in ("w", "b")}
    if job.optimizer.uses_line_search:
        # The penalty is so weak that the search would need a third more rounds to centre the weights itself.
        scaled = with_lowest_penalty(encoding, scaled)
    w = np.ascontiguousarray((scaled["w"].T / features.std).T)
    return {**theta, "w": w, "b": scaled["b"] + mean - _dot(w, features.mean)}


def to_training_units(job: Job, encoding: Encoding, theta: Mapping[str, Array]) -> dict[str, Array]:
    """Return the parameters that the model computes with, in the job's dtype; this undoes `to_data_units`."""
    if not needs_unit_conversion(job) or not theta:
        return dict(theta)
    features = encoding.scales()
    w = theta["w"]
    mean, deviation = label_scaling(encoding.stats) or (0.0, 1.0)
    converted = {**theta, "w": (w.T * features.std).T, "b": theta["b"] - mean + _dot(w, features.mean)}
    return {name: np.ascontiguousarray(values / deviation, job.train.dtype) for name, values in converted.items()}


def _dot(w: Array, mean: Array) -> Array:
    # Avoid `np.dot`: its rounding depends on the number of threads.
    return np.asarray(np.add.reduce(w.T * mean, axis=-1))
