"""The loss of a PyTorch module on a batch, what it is a mean over, and the scores on held-out data."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.denominators import checked_denominator, split_loss
from paramserver.models.framework_model import scores_of
from paramserver.models.scores import Scores, with_denominator
from paramserver.torch.model.broadcasting import RefusingBroadcast
from paramserver.torch.model.cross_entropy import UNEVEN, backward_is_uneven
from paramserver.torch.model.examples import split
from paramserver.torch.model.forward import Forward
from paramserver.torch.model.loss_constants import MovingConstants
from paramserver.torch.model.outputs import (
    THRESHOLDS,
    OutputKind,
    has_one_number_per_row,
    output_kind,
    probabilities_of,
)
from paramserver.torch.model.table_batches import TableInputs, fitted_labels
from paramserver.wire.errors import ModelError

#: The number of rows of a block, and a function that returns its inputs and its target.
Block = tuple[int, Callable[[], tuple[Any, Any]]]


class Computed(NamedTuple):
    """What a forward pass returns."""

    loss: torch.Tensor
    #: None unless the loss states it, or is one of PyTorch's classes that count their targets.
    denominator: float | None
    output: Any
    #: The target as the loss got it.
    target: Any


class Objective:
    """A loss function, and the user's scores.

    Args:
        loss: a function of output and target; None if the module returns its own loss.
        amp: compute in bfloat16 where PyTorch considers it safe.
        metrics: named functions that score held-out data, given all outputs and all targets.
    """

    def __init__(
        self,
        loss: Callable[[Any, Any], Any] | None,
        amp: bool = False,
        metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    ) -> None:
        self.loss = loss
        self.amp = amp
        self.metrics = metrics or {}
        self._are_shapes_checked = False

    @property
    def output_kind(self) -> OutputKind:
        """What the loss expects the outputs to be."""
        return output_kind(self.loss)

    @property
    def is_built_in(self) -> bool:
        """Whether the loss is an instance of one of PyTorch's loss classes, and not of a subclass."""
        return type(self.loss).__module__ == "torch.nn.modules.loss"

    @property
    def has_class_weights(self) -> bool:
        """Whether the loss is one of PyTorch's with a weight for each class."""
        return isinstance(self.loss, torch.nn.CrossEntropyLoss | torch.nn.NLLLoss) and self.loss.weight is not None

    def split(self, batch: Any) -> tuple[Any, Any]:
        """Return the inputs and the target of a batch. A module that returns its own loss gets the whole batch."""
        if self.loss is not None:
            return split(batch)
        return batch, batch.get("labels") if isinstance(batch, Mapping) else None

    def autocast(self, forward: Forward) -> torch.autocast:
        """Return the context for a forward pass."""
        return torch.autocast(forward.device.type, torch.bfloat16, enabled=self.amp)

    def compute(self, forward: Forward, inputs: Any, target: Any) -> Computed:
        """Call the module and the loss.

        Raises:
            ModelError: if the loss is not a single number.
        """
        with self.autocast(forward):
            output = forward(inputs)
            check: AbstractContextManager[Any] = nullcontext()
            if isinstance(inputs, TableInputs) and (tensor := output_tensor(output)) is not None:
                target = fitted_labels(target, tensor, self.output_kind)
                if not self._are_shapes_checked and tensor.requires_grad and len(target) > 1:
                    self._are_shapes_checked = True
                    check = RefusingBroadcast(len(target)) if tensor.shape == (*target.shape, 1) else check
            with check, nullcontext() if forward.device.type == "cpu" else MovingConstants(forward.device):
                loss, stated = split_loss(output if self.loss is None else self.loss(output, target))
        loss = _loss_from_module(loss) if self.loss is None else loss
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            description = f"shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
            raise ModelError(f"the loss is of {description}; a single number is expected, such as loss.mean()")
        denominator = self._count_targets(target) if stated is None else checked_denominator(stated)
        return Computed(loss, denominator, output, target)

    def _count_targets(self, target: Any) -> float | None:
        """Return the denominator of PyTorch's `CrossEntropyLoss` or `NLLLoss`; None for any other loss."""
        is_counting = self.is_built_in and isinstance(self.loss, torch.nn.CrossEntropyLoss | torch.nn.NLLLoss)
        if not is_counting or target.is_floating_point():
            return None
        loss: Any = self.loss
        counted = target[target != loss.ignore_index].long()
        return counted.numel() if loss.weight is None else float(loss.weight.to(counted.device)[counted].sum())

    def backward(self, forward: Forward, inputs: Any, target: Any, rows: int) -> tuple[float, tuple[float | None, str]]:
        """Compute the gradients of a batch. Return its loss, and what `FrameworkModel.last_denominator` returns."""
        loss, denominator, *_ = self.compute(forward, inputs, target)
        if denominator == 0:
            return 0.0, (0, "")
        if denominator is None and not self.is_built_in:
            doubt = UNEVEN if backward_is_uneven(loss, rows) else ""
            return float(loss.detach()), (None, doubt)
        loss.backward()
        return float(loss.detach()), (denominator, "")

    def evaluate(self, forward: Forward, blocks: Sequence[Block]) -> tuple[float, Scores]:
        """Return the loss and the scores of all blocks together. The caller sets the evaluation mode.

        Outputs are scored if there is one for each target, or one for each class.
        """
        try:
            with torch.no_grad():
                return self._evaluate(forward, blocks)
        except RuntimeError as error:
            if "does not require grad" not in str(error):
                raise
        # Retry with gradients: the module differentiates in its forward pass, as when solving a differential equation.
        with torch.enable_grad():
            return self._evaluate(forward, blocks)

    def _evaluate(self, forward: Forward, blocks: Sequence[Block]) -> tuple[float, Scores]:
        losses: list[float] = []
        sizes: list[float] = []
        predictions: list[tuple[NDArray[Any], ...]] = []
        outputs = []
        targets = []
        for rows, load in blocks:
            inputs, given = load()
            loss, size, output, target = self.compute(forward, inputs, given)
            if size := rows if size is None else size:
                losses.append(float(loss.detach()))
                sizes.append(size)
            # With the user's own loss and a table's integer labels, a single output may be a value or a logit.
            is_unclear = self.output_kind == "unknown" and target is not given and not given.is_floating_point()
            if not is_unclear and (predicted := self._extract_predictions(output, target)) is not None:
                predictions.append(predicted)
            if self.metrics:
                outputs.append(output)
                targets.append(target)
        scores = with_denominator(sum(sizes))
        # Compute scores only if the shapes agree, since blocks may be padded to different lengths.
        if len(predictions) == len(blocks) and len({each[0].shape[1:] for each in predictions}) == 1:
            target, answers, *probabilities = (np.concatenate(each) for each in zip(*predictions, strict=True))
            scores = scores | scores_of(target, answers, probabilities[0] if probabilities else None)
        metric_values = {
            name: float(metric(_concatenate(outputs), _concatenate(targets))) for name, metric in self.metrics.items()
        }
        scores = scores | Scores(metric_values)
        return float(np.average(losses, weights=sizes)) if sizes else math.nan, scores

    def _extract_predictions(self, output: Any, target: Any) -> tuple[NDArray[Any], ...] | None:
        """Return targets, predictions and, for classes, probabilities; None if they cannot be compared."""
        scores = output_tensor(output)
        if scores is None or not isinstance(target, torch.Tensor) or not target.ndim:
            return None
        kind = self.output_kind
        if scores.ndim == target.ndim + 1 and scores.shape[-1] == 1:
            scores = scores[..., 0]
        if not target.is_floating_point() and target.ndim == 1 and scores.ndim == 2 and kind != "values":
            # -100 is the usual marker for examples that the loss ignores.
            known = target != getattr(self.loss, "ignore_index", -100)
            scores = scores[known]
            return as_numpy(target[known]), as_numpy(scores.argmax(dim=1)), as_numpy(probabilities_of(scores, kind))
        if scores.shape != target.shape:
            return None
        if kind not in THRESHOLDS:
            return as_numpy(target), as_numpy(scores)
        # A smoothed label counts as the nearer of 0 and 1.
        labels, answers = as_numpy((target > 0.5).long()), as_numpy((scores > THRESHOLDS[kind]).long())
        if not has_one_number_per_row(scores):
            return labels, answers
        return labels.ravel(), answers.ravel(), as_numpy(probabilities_of(scores, kind))


def output_tensor(output: Any) -> torch.Tensor | None:
    """Return a module's output tensor, or the logits of a Hugging Face output; None for anything else."""
    logits = getattr(output, "logits", output)
    return logits if isinstance(logits, torch.Tensor) else None


def _concatenate(blocks: Sequence[Any]) -> Any:
    """Concatenate the outputs or the targets of all blocks; anything but tensors stays a list."""
    scores = [output_tensor(each) for each in blocks]
    return torch.cat(scores).cpu() if all(isinstance(each, torch.Tensor) for each in scores) else [*blocks]


def _loss_from_module(output: Any) -> torch.Tensor:
    loss = getattr(output, "loss", output)
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
        raise ModelError(
            f"loss is None, but the module returned {type(output).__name__} without a loss: give a function of output "
            "and target, or let the module return its loss, as models of Hugging Face do if the examples have 'labels'"
        )
    return loss


def as_numpy(tensor: torch.Tensor | NDArray[Any]) -> NDArray[Any]:
    """Return a tensor as an array, without a copy if possible."""
    if isinstance(tensor, np.ndarray):
        return tensor
    tensor = tensor.detach().cpu()
    # Convert bfloat16, which numpy lacks, to float32.
    return np.asarray((tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy())
