"""Sums over the training labels, which let the server compare a built-in model with a constant."""

from __future__ import annotations

import math

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.built_in import BUILT_IN
from paramserver.models.model import Model, classifies
from paramserver.models.scores import Scores, nonzero_dict
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.data.job_data import JobData


def label_sums(model: Model, data: JobData, batch: Batch) -> Scores:
    """Return the sums that `constant_loss` needs; none for a user's model, whose loss may mean anything."""
    if data.job.task.use not in BUILT_IN:
        return Scores({})
    if data.job.data.sites:
        # A site reveals nothing new about its labels. The constant is the known mean, or equal odds for all classes.
        loss = math.log(batch.classes) if classifies(model, batch) else data.stats.label_deviation**2
        return Scores({}, pb.ScoreSums(weight=batch.n, totals={"constant_loss": batch.n * loss}))
    weights = np.ones(batch.n) if batch.weights is None else batch.weights.astype(np.float64)
    if not weights.any():
        # Sums without any weight could not be added to the others.
        weights += np.finfo(np.float32).tiny
    sums = pb.ScoreSums(weight=weights.sum())
    if classifies(model, batch):
        sizes = np.bincount(batch.labels, weights)
        sums.class_weights.update(nonzero_dict(np.arange(len(sizes)), sizes))
        return Scores({}, sums)
    y = batch.y.astype(np.float64)
    # Relative to the first label, so that equal labels have a variance of exactly 0.
    mean = y[0] + np.average(y - y[0], weights=weights)
    sums.label_means.append(mean)
    sums.label_m2.append(np.sum(weights * np.square(y - mean)))
    if getattr(model, "loss", "") == "poisson":
        sums.totals["y_log_y"] = float(np.sum(weights * y * np.log(np.where(y > 0, y, 1))))
    return Scores({}, sums)
