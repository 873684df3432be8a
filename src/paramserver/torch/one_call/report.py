"""The updates and the result of `paramserver.torch.train`, in the form that every training has."""

from __future__ import annotations

import copy
import logging
import math
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from paramserver.client.connection.client import Point, Update, Validation
from paramserver.client.connection.status import Status
from paramserver.system.signals import CtrlC
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.training_data import TrainingData
from paramserver.torch.loop.step import Step
from paramserver.torch.model.layers import without_compiler
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.objective import as_numpy
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.one_call.identity import MODEL
from paramserver.torch.one_call.loaders import examples_in
from paramserver.torch.one_call.loop import Loop
from paramserver.torch.one_call.recipe import Recipe
from paramserver.training.progress.callbacks import ProgressArgument, asks_to_stop, progress_function
from paramserver.training.results.result import Result
from paramserver.training.results.trained_model import TrainedModel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ParamserverError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import theta_sha256

log = logging.getLogger(__name__)

#: The least time between two updates of a built-in view.
_VIEW_PAUSE_S = 0.2


class Report:
    """Follows a loop in the calling process; `progress` is the argument of `train`."""

    def __init__(self, recipe: Recipe, loop: Loop, progress: ProgressArgument) -> None:
        self._recipe, self._loop, self._show = recipe, loop, progress_function(progress)
        # The user's functions see every step.
        self._pause_s = _VIEW_PAUSE_S if progress is None or progress is True else 0.0
        self._job = _job_of(recipe)
        self._job_json = self._job.to_json()
        self._history: list[Point] = []
        #: The seconds of each validation that this process has seen, by its step.
        self._validated_s: dict[int, float] = {}
        self._started_s, self._shown_s, self._shown = time.monotonic(), -math.inf, 0
        #: Why this process has stopped early, as in `Result.cause`.
        self._cause = ""
        self.ctrl_c = CtrlC(lambda: bool(self._history))

    def __call__(self, step: Step | None) -> bool:
        """Note a finished step, or a validation. Return whether to stop."""
        seconds, steps = time.monotonic() - self._started_s, self._loop.record.steps
        if step is None:
            self._validated_s[steps] = seconds
        elif self._history and steps <= self._history[-1].step:
            # With local steps, a process takes each step once for each of its shards.
            return False
        else:
            epoch = steps / self._recipe.length.per_epoch
            self._history.append(Point(steps, steps, seconds, step.loss, steps * self._recipe.rows, epoch))
        if self._show is not None and (step is None or seconds >= self._shown_s + self._pause_s):
            self._shown_s = seconds
            if asks_to_stop(
                self._show(self._update(pb.JOB_STATE_TRAIN, self._validations()[-1:] if step is None else []))
            ):
                self._cause = "request"
        if self.ctrl_c.is_pressed:
            self._cause = "interrupt"
        return bool(self._cause)

    def _update(self, state: pb.JobState, validations: list[Validation]) -> Update:
        status = pb.StatusResponse(
            job_json=self._job_json,
            state=state,
            clock=[self._loop.record.steps],
            total_steps=self._recipe.length.steps,
            steps_per_epoch=self._recipe.length.per_epoch,
            seconds=time.monotonic() - self._started_s,
            loss=self._history[-1].loss if self._history else None,
        )
        if self._loop.record.validations:
            step, scores = self._loop.record.validations[-1]
            metrics = [pb.Metric(name=name, value=value) for name, value in scores.items() if name != "loss"]
            epoch = step / self._recipe.length.per_epoch
            status.validation.CopyFrom(pb.Validation(step=step, epoch=epoch, loss=scores["loss"], metrics=metrics))
        points, self._shown = self._history[self._shown :], len(self._history)
        return Update(Status(status), points, validations)

    def _validations(self) -> list[Validation]:
        return [
            Validation(
                step,
                step,
                self._validated_s.get(step, 0.0),
                step / self._recipe.length.per_epoch,
                scores["loss"],
                {name: value for name, value in scores.items() if name != "loss"},
            )
            for step, scores in self._loop.record.validations
        ]

    def result(self, scores: dict[str, float], run: Path | None, status: Status) -> Result:
        """Show the last update and return the result, given the test scores and the last status of a server."""
        record, validations = self._loop.record, self._validations()
        if self._show is not None:
            self._show(self._update(pb.JOB_STATE_STOPPED if self._cause else pb.JOB_STATE_DONE, []))
        cause = self._cause or ("validation" if self._loop.has_stalled else "steps")
        reasons = {
            "request": "stopped by the progress function",
            "interrupt": "stopped with Ctrl-C",
            "validation": f"early stopping: no better {self._recipe.watch.name} in the last validations",
            "steps": f"all {record.steps} steps are done",
        }
        stats = self._stats()
        model = self._trained_model(Encoding(self._job.data, stats), run)
        return Result(
            job=self._job,
            run=run,
            status="stopped" if self._cause else "done",
            cause=cause,
            reason=reasons[cause],
            theta=model.theta,
            theta_sha256=theta_sha256(model.theta),
            history=self._history,
            metrics={f"test_{name}": value for name, value in scores.items()},
            steps=record.steps,
            seconds=self._history[-1].seconds if self._history else 0.0,
            gradient_counts={worker.name: worker.pushes for worker in (*status.workers, *status.left)},
            bytes_exchanged=status.bytes_received + status.bytes_sent,
            data=TrainingData.from_stats(self._job, stats, None),
            model=model,
            validations=validations,
            best=None if record.best is None else validations[record.best],
            modes={0: "sync"},
        )

    def _stats(self) -> pb.DatasetStats:
        loader = self._recipe.loaders["training"]
        examples, sampler = examples_in(loader), loader.sampler
        rows = len(sampler) if hasattr(sampler, "__len__") else len(examples)
        stats = pb.DatasetStats(rows=rows, classes=len(examples.names), names=examples.names, notes=self._loop.notes)
        # It only decides what `predict` returns, and a module with its own loss may have no targets.
        with seeded(0), suppress(Exception):
            stats.label_type = "float"
            stats.label_type = "" if examples.names else examples.label_type
        return stats

    def _trained_model(self, encoding: Encoding, run: Path | None) -> TrainedModel:
        """Return a model that does not change with the user's module, and save it in the run directory."""
        module, loss = self._recipe.module, self._recipe.objective.loss
        # Some modules cannot be copied, for example if a method has set an attribute to a tensor with a gradient.
        with suppress(Exception):
            module, loss = copy.deepcopy((module, loss))
        plain, objective = without_compiler(module), self._recipe.objective
        model = TorchModule(module, loss, self._recipe.device, objective.amp, objective.metrics)
        theta = {name: as_numpy(each) for name, each in plain.state_dict().items() if isinstance(each, torch.Tensor)}
        if module is self._recipe.module:
            theta = copy.deepcopy(theta)
        if run is not None:
            # The frozen parameters are saved once, with the module.
            frozen = {name for name, each in plain.named_parameters() if not each.requires_grad}
            changing = {name: each for name, each in theta.items() if name not in frozen}
            try:
                TrainedModel(model, self._job, encoding, changing).save(run / MODEL)
            except ParamserverError as error:
                log.warning("the trained module is not saved in %s: %s", run, error)
        return TrainedModel(model, self._job, encoding, theta)


def _job_of(recipe: Recipe) -> Job:
    """Return a job that describes the training, for results and loggers. It cannot be submitted."""
    optimizer = recipe.optimizers[0]
    group, length = optimizer.param_groups[0], recipe.length
    # A scheduler has already changed `lr`.
    rate = float(group.get("max_lr", group.get("initial_lr", group.get("lr") or 0)))
    sections: dict[str, Any] = {
        "task": {"use": f"session:{type(without_compiler(recipe.module)).__name__}"},
        "data": {
            "source": "session:data",
            "shards": recipe.shards,
            "batch_size": max(recipe.rows, recipe.shards),
            "batch_of": "step",
        },
        "train": {"seed": recipe.seed} | ({"steps": length.steps} if length.rest else {"epochs": length.epochs}),
        "optimizer": {"name": f"{type(optimizer).__module__}:{type(optimizer).__name__}"},
    }
    if rate > 0:
        sections["optimizer"]["learning_rate"] = rate
    return Job.from_dict(sections, origin="train()")
