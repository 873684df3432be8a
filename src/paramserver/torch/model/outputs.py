"""What the outputs of a module mean, as far as its loss says so, and how they become probabilities."""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import nn
from torch.nn import functional

from paramserver.wire.errors import ModelError

#: "logit" and "probability" are of the label 1. "classes" has a score for each class.
OutputKind = Literal["logit", "probability", "classes", "values", "unknown"]

_LOSSES: dict[OutputKind, tuple[Any, ...]] = {
    "logit": (nn.BCEWithLogitsLoss, functional.binary_cross_entropy_with_logits, nn.MultiLabelSoftMarginLoss),
    "probability": (nn.BCELoss, functional.binary_cross_entropy),
    "classes": (nn.CrossEntropyLoss, functional.cross_entropy, nn.NLLLoss, functional.nll_loss),
    "values": (
        *(nn.MSELoss, functional.mse_loss, nn.L1Loss, functional.l1_loss, nn.HuberLoss, functional.huber_loss),
        *(nn.SmoothL1Loss, functional.smooth_l1_loss, nn.PoissonNLLLoss, functional.poisson_nll_loss),
    ),
}
#: Above this output, a binary loss predicts the label 1.
THRESHOLDS: dict[OutputKind, float] = {"logit": 0.0, "probability": 0.5}


def output_kind(loss: Any) -> OutputKind:
    """Return what a loss expects. A subclass or the user's own function may expect anything."""
    for kind, losses in _LOSSES.items():
        if any(each is loss or each is type(loss) for each in losses):
            return kind
    return "unknown"


def has_one_number_per_row(output: torch.Tensor) -> bool:
    """Return whether an output has the shape (n,) or (n, 1)."""
    return output.ndim > 0 and output.shape[1:] in ((), (1,))


def probabilities_of(output: torch.Tensor, kind: OutputKind) -> torch.Tensor:
    """Return the probabilities of the classes, shape (n, classes), for predictions and for scores.

    With a binary loss, a single output gives the probabilities of the labels 0 and 1. Several outputs then stand for
    independent labels, and each gives the probability of its own.

    Raises:
        ModelError: if the loss does not say how outputs become probabilities.
    """
    output = output.to(torch.promote_types(output.dtype, torch.float32))
    if kind in THRESHOLDS:
        # Negate the logit instead of subtracting from 1, which would round small probabilities to 0.
        no, yes = ((-output).sigmoid(), output.sigmoid()) if kind == "logit" else (1 - output, output)
        return torch.stack([no.ravel(), yes.ravel()], dim=1) if has_one_number_per_row(output) else yes
    if kind == "values":
        raise ModelError("this module has a regression loss, so there are no probabilities: use predict")
    if has_one_number_per_row(output):
        raise ModelError(
            "the module has one output, and its loss does not say whether that is a logit or a probability: convert "
            "the outputs of predict yourself, or train with torch.nn.BCEWithLogitsLoss()"
        )
    return output.softmax(dim=1)
