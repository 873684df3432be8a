"""Moves the mean weight of a one-hot encoded column into the intercept.

This changes only the predictions for unseen categories. A known category has exactly one feature of its column, so it
keeps its score. An unseen category has none, so it gets the mean.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from paramserver.tabular.encoding import Encoding
from paramserver.tabular.recipes import LINEAR_MODELS
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array

#: For each built-in model that takes one-hot features: the weights and the intercept of its first layer.
_FIRST_LAYERS = dict.fromkeys(LINEAR_MODELS, ("w", "b")) | {"mlp": ("w0", "b0")}


def parameters_to_predict(job: Job, encoding: Encoding, theta: Mapping[str, Array]) -> dict[str, Array]:
    """Return θ, in the units of training, so that an unseen category gets its column's mean weight by frequency.

    The parameters of a user's model stay as they are.
    """
    if job.task.use not in _FIRST_LAYERS or not theta:
        return dict(theta)
    columns = [(column.features, column.shares) for column in encoding.one_hot_columns if column.shares.size]
    weights, intercept = _FIRST_LAYERS[job.task.use]
    return _centred(theta, weights, intercept, columns)


def with_lowest_penalty(encoding: Encoding, theta: Mapping[str, Array]) -> dict[str, Array]:
    """Return the θ of a linear model in which the weights of each column have a plain mean of 0."""
    return _centred(theta, "w", "b", [(column.features, None) for column in encoding.one_hot_columns])


def _centred(
    theta: Mapping[str, Array], weights: str, intercept: str, columns: Sequence[tuple[slice, Array | None]]
) -> dict[str, Array]:
    if not columns:
        return dict(theta)
    w = theta[weights].copy()
    b = theta[intercept].copy()
    for features, shares in columns:
        mean = np.average(w[features], axis=0, weights=shares)
        w[features] -= mean
        b += mean
    return {**theta, weights: w, intercept: b}
