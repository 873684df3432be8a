"""Loggers for `train(…, progress=…)`. They send losses and validation scores to other programs."""

from __future__ import annotations

import time
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

from paramserver.client.connection.client import ENDED, Update
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

#: Maximum number of metrics in one request to an MLflow server.
_MLFLOW_BATCH = 1000
_MLFLOW_STATUS = {"done": "FINISHED", "failed": "FAILED", "stopped": "KILLED"}


class TensorBoardLogger:
    """Writes the history of a job for TensorBoard.

    Example::

        ps.train(job, progress=ps.TensorBoardLogger("tensorboard/first"))

    Args:
        directory: the directory for this run. Pass it, or a parent directory, to `tensorboard --logdir`.

    Raises:
        RequestError: if tensorboardX is not installed.
    """

    def __init__(self, directory: str | Path) -> None:
        library = _load("tensorboardX", "TensorBoardLogger", "tensorboard")
        self._writer = library.SummaryWriter(str(directory))

    def __call__(self, update: Update) -> None:
        """Write the new losses and scores of an update."""
        for name, value, step in _scalars(update):
            self._writer.add_scalar(name, value, step)
        self._writer.flush()
        if update.status.state in ENDED:
            self._writer.close()


class MLflowLogger:
    """Records a job as an MLflow run. Its parameters are the keys of the job that differ from their defaults.

    Example::

        ps.train(job, progress=ps.MLflowLogger("flowers"))

    Args:
        experiment: name of the experiment, which is created if it does not exist.
        name: name of the run; by default MLflow chooses one.
        tracking_uri: where MLflow stores its runs; by default as configured in MLflow.

    Attributes:
        run_id: the id of the run.

    Raises:
        RequestError: if MLflow is not installed.
    """

    def __init__(self, experiment: str = "Default", name: str | None = None, tracking_uri: str | None = None) -> None:
        self._entities = _load("mlflow", "MLflowLogger", "mlflow").entities
        self._client = import_module("mlflow").MlflowClient(tracking_uri)
        existing = self._client.get_experiment_by_name(experiment)
        experiment_id = existing.experiment_id if existing else self._client.create_experiment(experiment)
        self.run_id: str = self._client.create_run(experiment_id, run_name=name).info.run_id
        self._has_keys = False

    def __call__(self, update: Update) -> None:
        """Record the new losses and scores of an update."""
        if not self._has_keys:
            self._has_keys = True
            for key, value in _changed_keys(Job.from_json(update.status.job_json)):
                self._client.log_param(self.run_id, key, value)
        now_ms = round(1000 * time.time())
        metrics = [self._entities.Metric(name, value, now_ms, step) for name, value, step in _scalars(update)]
        for start in range(0, len(metrics), _MLFLOW_BATCH):
            self._client.log_batch(self.run_id, metrics=metrics[start : start + _MLFLOW_BATCH])
        if update.status.state in ENDED:
            self._client.set_terminated(self.run_id, _MLFLOW_STATUS[update.status.state])


def _scalars(update: Update) -> Iterator[tuple[str, float, int]]:
    """Yield the name, value and step of everything new."""
    for point in update.points if update.loss is not None else ():
        yield "loss/training", point.loss, point.step
    for validation in update.validations:
        for name, value in validation.scores.items():
            yield f"{name}/validation", value, validation.step


def _changed_keys(job: Job) -> Iterator[tuple[str, Any]]:
    # Skip `versions`: MLflow rejects some file names as keys, and the run's job file has the hashes anyway.
    for section, keys in job.model_dump(exclude_defaults=True, exclude={"versions"}).items():
        for key, value in keys.items():
            yield f"{section}.{key}", value


def _load(library: str, user: str, extra: str) -> Any:
    """Import an optional library."""
    try:
        return import_module(library)
    except ImportError:
        raise RequestError(f"{user} needs {library}, which is missing: pip install 'paramserver[{extra}]'") from None
