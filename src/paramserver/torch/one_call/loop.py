"""The training loop of `paramserver.torch.train`. Every process runs it."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from paramserver.torch.loop.batches import Batches
from paramserver.torch.loop.local_run import rounds_of
from paramserver.torch.loop.objects import Variables
from paramserver.torch.loop.run import Run
from paramserver.torch.loop.step import Step
from paramserver.torch.model.forward import Forward, Mover
from paramserver.torch.model.layers import (
    allow_single_rows,
    batch_norms,
    default_device,
    evaluation_note,
    parts_in_evaluation,
    without_compiler,
)
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.one_call.loaders import Loader, count_batches, examples_in, first_batches
from paramserver.torch.one_call.recipe import Recipe
from paramserver.torch.replica import script
from paramserver.torch.replica.peers import FellBehind
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.worker.steps.denominators import CHECKED_STEPS, NOT_ADDITIVE, inexact_loss_note, is_additive

log = logging.getLogger(__name__)

#: Is called with each finished step, or with None after a validation. If it returns True, this process stops.
Report = Callable[[Step | None], bool]

#: The most rows in each half of the batch with which a loss is checked.
_CHECKED_ROWS = 16


class Loop:
    """Trains the module of a recipe.

    Attributes:
        record: what a late process must know beside the recipe's objects. `validations` has the step and the scores of
            each one, `best` is the index of the best or None, and `best_state` has the tensors from that time.
        notes: what the user should know about the training, in sentences.
        is_main: whether this was the main process of the run at the end of its last epoch.
    """

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self.record = Variables(steps=0, validations=[], best=None, best_state=[])
        self.notes: list[str] = []
        self.is_main = True

    def note(self, text: str) -> None:
        """Log a note, unless it is empty or known."""
        if text and text not in self.notes:
            self.notes.append(text)
            log.warning("%s", text)

    @property
    def has_stalled(self) -> bool:
        """Whether early stopping has ended the training."""
        since_best = len(self.record.validations) - 1 - (-1 if self.record.best is None else self.record.best)
        return 0 < self._recipe.early_stopping <= since_best

    def train(self, report: Report, **place: Any) -> dict[str, float]:
        """Train, give the module its best parameters, and return the test scores. `place` is passed to `join`.

        Raises:
            JobFailed: if the gradient is no longer finite.
        """
        recipe = self._recipe
        objects = *recipe.modules, *recipe.optimizers, *(each.scheduler for each in recipe.schedulers), self.record
        with self._prepared(), seeded(recipe.seed), script.without_restart():
            while True:
                try:
                    self._epochs(recipe.join(*objects, shards=recipe.shards, **recipe.join_options, **place), report)
                    break
                except FellBehind as error:
                    # All state is in the objects, so joining again is enough.
                    log.warning("%s: joining again at the current step", error)
            for module, state in zip(recipe.modules, self.record.best_state, strict=False):
                module.load_state_dict(state, strict=False)
            return self._scores(recipe.loaders["test"]) if "test" in recipe.loaders else {}

    def _epochs(self, run: Run, report: Report) -> None:
        recipe, length = self._recipe, self._recipe.length
        is_over = self.has_stalled or self.record.steps > length.steps
        with closing(run.epochs(0 if is_over else length.epochs)) as epochs:  # type: ignore[type-var]
            for epoch in epochs:
                loader = recipe.loaders["training"]
                if length.rest and epoch == length.epochs - 1:
                    loader = first_batches(loader, length.rest)
                if self._steps(run, loader, report):
                    return
                self.is_main = run.is_main
                scores = self._validate() if "validation" in recipe.loaders else {}
                self._schedule("epoch", epoch + 1, scores)
                if (scores and report(None)) or self.has_stalled:
                    return
        if self.record.steps > length.steps and is_over:
            raise RequestError(f"this run has already taken {self.record.steps} steps, more than {length.steps}")

    def _steps(self, run: Run, loader: Loader, report: Report) -> bool:
        """Take the steps of an epoch. Return whether `report` has stopped them."""
        # Leaving a round of local steps would discard it, so a stop waits for the beginning of the next one.
        most, stop_at = self._recipe.local_steps, math.inf
        starts = {each.start for each in rounds_of(count_batches(loader), most)} if most > 1 else None
        for step in run.steps(loader):
            if step.number >= stop_at and (starts is None or step.index in starts):
                break
            self._step(step)
            self._schedule("step", step.number + 1, {})
            self.record.steps = step.number + 1
            if report(step):
                stop_at = min(stop_at, self.record.steps)
        return stop_at < math.inf

    def _step(self, step: Step) -> None:
        if step.number != self.record.steps:
            raise JobFailed("this process has missed a step, and the server has no state to continue from")
        for optimizer in self._recipe.optimizers:
            optimizer.zero_grad()
        if any(isinstance(each, torch.optim.LBFGS) for each in self._recipe.optimizers):
            for optimizer in self._recipe.optimizers:
                optimizer.step(partial(self._gradient_again, step))
        else:
            self._gradient(step)
            for optimizer in self._recipe.optimizers:
                optimizer.step()
        if step.number in CHECKED_STEPS:
            self._check_additive(step.number)

    def _gradient(self, step: Step) -> None:
        """Give the parameters the clipped gradient of the whole batch."""
        recipe = self._recipe
        for batch in step:
            loss, (denominator, doubt) = recipe.objective.for_step(self._forward, *self._split(batch), step.rows)
            step.backward(loss, weight=denominator)
            if doubt and recipe.shards > 1:
                self.note(inexact_loss_note(doubt))
            for part in self._learning_norms:
                part.training = True
        # A batch without any target has no loss either, but its gradient is 0.
        if not math.isfinite(step.loss) and any(
            p.grad is not None and not p.grad.isfinite().all() for p in self._trained
        ):
            raise JobFailed(
                f"the loss is {step.loss} in step {step.number}: lower the learning rate, or look for NaN in the data"
            )
        if recipe.clip_norm:
            torch.nn.utils.clip_grad_norm_(self._trained, recipe.clip_norm)

    def _gradient_again(self, step: Step) -> float:
        for parameter in self._trained:
            parameter.grad = None
        self._gradient(step)
        return step.loss

    def _schedule(self, interval: str, count: int, scores: dict[str, float]) -> None:
        for each in self._recipe.schedulers:
            if each.interval == interval and count % each.frequency == 0:
                each.scheduler.step(*[_score(scores, each.monitor)] if each.needs_score else [])

    def _validate(self) -> dict[str, float]:
        recipe, record = self._recipe, self.record
        scores = self._scores(recipe.loaders["validation"])
        sign = -1 if recipe.watch.is_higher_better else 1
        best = math.inf if record.best is None else sign * record.validations[record.best][1][recipe.watch.name]
        if sign * _score(scores, recipe.watch.name) < best:
            record.best, record.best_state = len(record.validations), [*map(self._changing, recipe.modules)]
        record.validations.append((record.steps, scores))
        return scores

    def _changing(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        """Return copies of the trained parameters and of the buffers."""
        frozen = {*map(id, module.parameters())} - {*map(id, self._trained)}
        state = module.state_dict(keep_vars=True).items()
        return {
            name: each.detach().to("cpu", copy=True)
            for name, each in state
            if isinstance(each, torch.Tensor) and id(each) not in frozen
        }

    def _scores(self, loader: Loader) -> dict[str, float]:
        with self._evaluating(), closing(Batches(loader, 1, self._recipe.seed)) as batches:
            batches.prefetch(0, [0])

            def load(index: int) -> tuple[Any, Any]:
                return self._split(batches.load(index, 0))

            blocks = [(len(batches.rows(index, 0)), partial(load, index)) for index in range(len(batches))]
            loss, scores = self._recipe.objective.evaluate(self._forward, blocks)
        return {"loss": loss} | {name: float(value) for name, value in scores.items()}

    def _check_additive(self, number: int) -> None:
        """Make a note if the losses of parts do not combine to the loss of their batch."""
        recipe = self._recipe
        if recipe.objective.is_built_in or recipe.shards == 1 or recipe.local_steps > 1:
            return
        examples = examples_in(recipe.loaders["training"])

        def loss_of(rows: Any, seed: int = 0) -> tuple[float, float]:
            with seeded(seed):
                return recipe.objective.loss_and_denominator(
                    self._forward, *self._split(examples.take(rows)), len(rows)
                )

        # Training itself never sees these batches, so their errors must not end it.
        with self._evaluating(), suppress(Exception):
            half = min(_CHECKED_ROWS, len(examples) // 2, max(1, recipe.rows // 4))
            rows = np.random.default_rng(number).choice(len(examples), 2 * half, replace=False)
            # A dataset may augment or pad its examples, so that a position does not keep its random numbers.
            if not is_additive(loss_of, rows) and (examples.are_in_memory or loss_of(rows) == loss_of(rows, 1)):
                self.note(inexact_loss_note(NOT_ADDITIVE))

    def _split(self, batch: Any) -> tuple[Any, Any]:
        return self._recipe.objective.split(self._move(batch))

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        with _modes_kept(self._recipe.module), seeded(self._recipe.seed):
            self._recipe.module.eval()
            yield

    @contextmanager
    def _prepared(self) -> Iterator[None]:
        """Put the module on its device and in training mode until the block ends."""
        module, plain = self._recipe.module, without_compiler(self._recipe.module)
        home, parts, frozen = self._recipe.trained[0].device, dict(plain.named_modules()), parts_in_evaluation(plain)
        self.note(evaluation_note(plain, frozen))
        hooks = allow_single_rows(plain)
        try:
            with _modes_kept(module):
                self._to(self._recipe.device or (default_device() if home.type in ("cpu", "cuda") else home))
                module.train()
                for name in frozen:
                    parts[name].training = False
                self._trained = self._recipe.trained
                self._learning_norms = [part for part in batch_norms(plain) if part.training]
                self._forward, self._move = Forward(module), Mover(self._trained[0])
                yield
        finally:
            for hook in hooks:
                hook.remove()
            module.zero_grad()
            self._to(home)

    def _to(self, device: str | torch.device) -> None:
        if self._recipe.trained[0].device != torch.device(device):
            for module in self._recipe.modules:
                module.to(device)
            for optimizer in self._recipe.optimizers:
                # Loading moves the state to the device of its parameter.
                optimizer.load_state_dict(optimizer.state_dict())


@contextmanager
def _modes_kept(module: torch.nn.Module) -> Iterator[None]:
    modes = [(part, part.training) for part in module.modules()]
    try:
        yield
    finally:
        for part, mode in modes:
            part.training = mode


def _score(scores: dict[str, float], name: str) -> float:
    if name not in scores:
        raise RequestError(f"the validation has no score {name!r}, only {', '.join(scores)}: add it to metrics")
    return scores[name]
