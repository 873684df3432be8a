"""Makes a model of the module that a user passes to `load`."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.torch.model.embeddings.weights import sparse_weights
from paramserver.torch.model.layers import STEP_COUNTER_NAME
from paramserver.torch.model.loss_names import loss_from
from paramserver.torch.model.module import TorchModule
from paramserver.torch.model.state import saved_tensors
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import tensor_names

log = logging.getLogger(__name__)


def adapt_module(model: Any, description: Mapping[str, Any], theta: Mapping[str, Any]) -> Any:
    """Return a model with a copy of a module and the loss that `description` names. Anything else stays as it is.

    Raises:
        ModelError: if there is no description, or θ lacks some of the module's tensors.
    """
    if isinstance(model, torch.nn.Module):
        if "loss" not in description:
            raise ModelError(
                "the loss of this model is not known, and its predictions depend on it. If it is a PyTorch module, "
                "pass model=paramserver.torch.Model(Net, loss), or name the folder of its code with base="
            )
        model = TorchModule(model, loss_from(description["loss"]))
    if isinstance(model, TorchModule):
        # A job on a server has no description. Its workers built the module with the seed that `Model` uses here.
        if description:
            _check_complete(model.module, theta)
            if model.description()["layers"] != description.get("layers"):
                log.warning(
                    "the layers of this %s print differently from those that were trained, so its predictions may "
                    "differ: check that you create it with the same arguments",
                    type(model.module).__name__,
                )
        model.keep_copy()
    return model


def _check_complete(module: torch.nn.Module, theta: Mapping[str, Any]) -> None:
    """Refuse to leave any tensor of a new module with its random initial values."""
    tables = sparse_weights(module)
    for name in saved_tensors(module):
        is_saved = name in theta or tensor_names(name)[1] in theta
        if not is_saved and name not in tables and not name.endswith(STEP_COUNTER_NAME):
            raise ModelError(
                f"the saved parameters lack {name} of {type(module).__name__}. Create the module as in training. "
                "If the run is not finished, it has not saved its frozen tensors yet: load it with base= or trust=True"
            )
