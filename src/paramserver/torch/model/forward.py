"""Calls a PyTorch module with the inputs of a batch, as the user's own loop would."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Mapping, Set
from typing import Any

import torch

from paramserver.models.examples import tree_map
from paramserver.torch.model.layers import without_compiler
from paramserver.torch.model.table_batches import TableInputs, explain_error
from paramserver.wire.errors import ModelError

#: Maximum error from casting float64 values to the module's precision, relative to their standard deviation.
_MAX_CAST_ERROR = 0.001
#: The relative error of sums in float64.
_FLOAT64_TOLERANCE = 1e-12


class Forward:
    """Calls a module, and unpacks the inputs to match the signature of its `forward`.

    A pair goes to two parameters of `forward`, and a dict to the parameters with these names. If `forward` has no such
    parameters, it gets the whole pair or dict as one input.
    """

    def __init__(self, module: torch.nn.Module, device: torch.device) -> None:
        self._module = module
        plain = without_compiler(module)
        #: This forward pass without `torch.compile`, for passes that would make it compile again.
        self.uncompiled: Forward = self if plain is module else Forward(plain, device)
        self.device = device
        try:
            parameters = [*inspect.signature(plain.forward).parameters.values()]
        except ValueError:
            # A `torch.jit` module has no signature.
            parameters = [inspect.Parameter("inputs", inspect.Parameter.VAR_POSITIONAL)]
        positional = [each for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        has_var_positional = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        self._max_positional = float("inf") if has_var_positional else len(positional)
        self._names = {each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}
        self._has_var_keyword = any(each.kind is each.VAR_KEYWORD for each in parameters)
        self._has_warned = False

    def __call__(self, inputs: Any) -> Any:
        """Return the output of the module."""
        if isinstance(inputs, TableInputs):
            return self._call_with_table(inputs)
        if isinstance(inputs, Mapping):
            named = inputs if self._has_var_keyword else {name: inputs[name] for name in inputs if name in self._names}
            if named:
                self._warn_of_unused(inputs.keys() - named.keys())
                return self._module(**named)
        elif isinstance(inputs, tuple | list) and len(inputs) <= self._max_positional:
            return self._module(*inputs)
        return self._module(inputs)

    def _call_with_table(self, inputs: TableInputs) -> Any:
        arguments = [each for each in (inputs.keys, inputs.numbers) if each is not None]
        if len(arguments) > self._max_positional:
            raise ModelError(
                f"the data has columns that are not in `hash` ({inputs.number_names:.200}), so the module is called "
                "as forward(keys, numbers): add this parameter, or leave the columns out with `ignore`"
            )
        try:
            return self._module(*arguments)
        except (IndexError, RuntimeError) as error:
            if explanation := explain_error(error, inputs):
                raise ModelError(explanation) from error
            raise

    def _warn_of_unused(self, names: Set[str]) -> None:
        """Warn once about columns that the module does not take. Hugging Face datasets often have some."""
        if names and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"forward() has no parameter {' or '.join(map(repr, sorted(names)))}, so the module does not get this "
                "part of the examples",
                stacklevel=2,
            )


class Mover:
    """Moves batches to the device of a parameter, and gives float64 values its precision."""

    def __init__(self, like: torch.Tensor) -> None:
        self._like = like
        #: Whether the first examples have shown that the precision of the module is enough.
        self._is_precise = False

    def __call__(self, tree: Any) -> Any:
        """Return the tensors of a tree on the device.

        Raises:
            ModelError: if the conversion would erase the differences between values, such as Unix timestamps.
        """

        def move(tensor: torch.Tensor) -> torch.Tensor:
            if tensor.dtype != torch.float64 and self._like.dtype != torch.float64:
                return tensor.to(self._like.device)
            moved = tensor.to(self._like if tensor.is_floating_point() else self._like.device)
            if not self._is_precise and tensor.is_floating_point() and tensor.numel() > 1:
                cast_error = (moved.to(tensor) - tensor).abs().max()
                deviation = tensor.std()
                # The second condition ignores values that differ only by float64 rounding.
                if cast_error > _MAX_CAST_ERROR * deviation and deviation > _FLOAT64_TOLERANCE * tensor.abs().max():
                    raise ModelError(
                        f"the data have float64 values such as {tensor.flatten()[0]:.10g}, which differ by less than "
                        f"the {str(moved.dtype).removeprefix('torch.')} of the module can hold: subtract their mean "
                        "first, or use module.double(). If they are ids, give them as int64"
                    )
                _warn_of_rounded_ids(tensor, moved)
            return moved

        on_device = tree_map(move, tree)
        self._is_precise = True
        return on_device


def _warn_of_rounded_ids(tensor: torch.Tensor, moved: torch.Tensor) -> None:
    """Warn if a cast has changed a column of whole numbers. Joining ids with floats makes such a column."""
    if tensor.ndim != 2:
        return
    is_rounded = (moved.to(tensor) != tensor).any(dim=0) & (tensor == tensor.round()).all(dim=0)
    for column in is_rounded.nonzero()[:1, 0].tolist():
        warnings.warn(
            f"column {column} of the examples has integers that are too large for "
            f"{str(moved.dtype).removeprefix('torch.')}. If they are ids, distinct ones may be merged: give them as a "
            "separate int64 tensor, or give a DataFrame and name the column in `hash`",
            stacklevel=1,
        )
