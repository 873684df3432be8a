"""The embeddings of a module that have `sparse=True`: a step gets only the rows that its batch looks up."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys, tensor_names


def sparse_weights(module: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Return the trainable weights of embeddings with `sparse=True`, by their names in the `state_dict`.

    A weight that is shared with another kind of layer is left out, since that layer needs all rows in every step.

    Raises:
        ModelError: if an embedding changes its rows while it looks them up.
    """
    embedding_weights = set[torch.nn.Parameter]()
    other_weights = set[torch.nn.Parameter]()
    for path, layer in module.named_modules():
        is_sparse = isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag) and layer.sparse
        if is_sparse and layer.max_norm is not None:
            raise ModelError(
                f"{path or type(layer).__name__}: max_norm = {layer.max_norm:g} changes rows while they are looked up, "
                "which cannot be combined with sparse=True: leave out max_norm, and normalise the output instead"
            )
        if is_sparse:
            embedding_weights.update(layer.parameters(recurse=False))
        else:
            other_weights.update(layer.parameters(recurse=False))
    weights = embedding_weights - other_weights
    return {name: weight for name, weight in module.named_parameters() if weight in weights and weight.requires_grad}


def with_whole_weights(theta: Mapping[str, NDArray[Any]], module: torch.nn.Module) -> dict[str, NDArray[Any]]:
    """Return parameters in which each table is a whole weight, as in the `state_dict`, and not two tensors."""
    whole = dict(theta)
    for name, weight in sparse_weights(module).items():
        if name in whole:
            continue
        keys, rows = (whole.pop(tensor) for tensor in tensor_names(name))
        if np.array_equal(keys, np.arange(len(weight))):
            whole[name] = rows
            continue
        whole[name] = np.empty(weight.shape, rows.dtype)
        whole[name][keys] = rows
    return whole


class _AllLookupsKnown(Exception):
    """Ends a forward pass early, once all of its lookups are known."""


class SparseEmbeddings:
    """Finds the rows that a step looks up, and lets the module compute with these alone.

    Args:
        module: the module on its device. The values of its weights are never overwritten: each weight points to a
            second tensor while the module computes with rows of θ.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self.weights = sparse_weights(module)
        self._initial = {name: weight.data for name, weight in self.weights.items()}
        #: The weights with rows of θ. In a step, rows that it does not look up are NaN, so it cannot use stale values.
        self._step_weights = {name: torch.empty_like(weight) for name, weight in self.weights.items()}
        #: Whether all rows in `_step_weights` are NaN.
        self._is_blank = False
        self._layers = [
            (name, layer)
            for layer in module.modules()
            for name, weight in self.weights.items()
            if getattr(layer, "weight", None) is weight
        ]
        #: Whether a forward pass calls each embedding once, as nearly all modules do; None before the first pass.
        self._is_simple: bool | None = None

    def keys(self, forward: Callable[[], object]) -> dict[str, Keys]:
        """Return the rows that a step looks up, sorted and without duplicates, by table.

        This runs the forward pass with stale values, and stops it as soon as the rows are known.
        """
        looked_up = {name: list[NDArray[Any]]() for name in self.weights}
        called: list[torch.nn.Module] = []

        def record_lookup(name: str, layer: torch.nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
            indices = inputs[0] if inputs else named["input"]
            looked_up[name].append(indices.detach().cpu().numpy().ravel())
            called.append(layer)
            if self._is_simple and len(called) == len(self._layers):
                raise _AllLookupsKnown

        self.release()
        hooks = [
            layer.register_forward_pre_hook(partial(record_lookup, name), with_kwargs=True)
            for name, layer in self._layers
        ]
        try:
            with torch.no_grad(), suppress(_AllLookupsKnown):
                forward()
        finally:
            for hook in hooks:
                hook.remove()
        if self._is_simple is None:
            self._is_simple = len({*called}) == len(called) == len(self._layers)
        return {name: _distinct(rows) for name, rows in looked_up.items()}

    @contextmanager
    def with_rows(self, keys: Mapping[str, Keys], params: Mapping[str, NDArray[Any]]) -> Iterator[None]:
        """Give the module these rows for a step."""
        row_indices = {name: torch.from_numpy(keys[name]).to(weight.device) for name, weight in self.weights.items()}
        if not self._is_blank:
            for rows in self._step_weights.values():
                rows.fill_(torch.nan)
            self._is_blank = True
        try:
            for name, weight in self.weights.items():
                weight.data = self._step_weights[name]
                weight.data.index_copy_(0, row_indices[name], torch.from_numpy(np.array(params[name])).to(weight))
            yield
        finally:
            self.release()
            for name, rows in self._step_weights.items():
                rows.index_fill_(0, row_indices[name], torch.nan)

    def prepare_for_all_rows(self) -> None:
        """Let the caller write whole tables to the weights, for an evaluation. The next step discards them."""
        self._is_blank = False
        for name, weight in self.weights.items():
            weight.data = self._step_weights[name]

    def release(self) -> None:
        """Give the weights their initial values."""
        for name, weight in self.weights.items():
            weight.data = self._initial[name]

    def check(self, loss: Callable[[], float]) -> None:
        """Find out why the loss of a step is not finite. Call this inside `with_rows`.

        Raises:
            ModelError: if the step uses rows that it did not look up before.
        """
        for weight in self.weights.values():
            weight.data = weight.data.nan_to_num(nan=0.0)
        if math.isfinite(loss()):
            raise self._unexpected_rows_error()

    def gradient(self, name: str, keys: Keys) -> torch.Tensor:
        """Return the gradient of these rows after a step.

        Raises:
            ModelError: if any other row has a gradient.
        """
        weight = self.weights[name]
        known = torch.from_numpy(keys).to(weight.device)
        gradient = weight.grad
        summed = torch.zeros(len(keys), weight.shape[1], dtype=weight.dtype, device=weight.device)
        if gradient is None:
            return summed
        if not gradient.is_sparse:
            return gradient[known]
        rows = gradient._indices()[0]
        row_indices = torch.searchsorted(known, rows)
        if not torch.equal(known.take(row_indices.clamp(max=len(keys) - 1)), rows):
            raise self._unexpected_rows_error()
        return summed.index_add_(0, row_indices, gradient._values())

    def _unexpected_rows_error(self) -> ModelError:
        return ModelError(
            f"the module uses rows of {' or '.join(self.weights)} that it did not look up just before with the same "
            "batch. An embedding with sparse=True has only the rows that the batch looks up, whatever the values of "
            "the parameters are: set sparse=False"
        )


def _distinct(rows: list[NDArray[Any]]) -> Keys:
    """Return the unique values in ascending order. `np.unique` takes several times as long."""
    keys = np.sort(np.concatenate([np.empty(0, np.int64), *rows]))
    is_first = np.ones(keys.size, bool)
    np.not_equal(keys[1:], keys[:-1], out=is_first[1:])
    return keys[is_first]
