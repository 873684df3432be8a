"""Calls a PyTorch module with the inputs of a batch, as the user's own loop would."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Mapping, Set
from typing import Any

import torch


class Forward:
    """Calls a module, and unpacks the inputs to match the signature of its `forward`.

    A pair goes to two parameters of `forward`, and a dict to the parameters with these names. If `forward` has no such
    parameters, it gets the whole pair or dict as one input.

    Args:
        module: the module to call.
        plain: the same module without `torch.compile`, which has the signature.
    """

    def __init__(self, module: torch.nn.Module, plain: torch.nn.Module) -> None:
        self._module = module
        try:
            parameters = [*inspect.signature(plain.forward).parameters.values()]
        except ValueError:
            # A `torch.jit` module has no signature.
            parameters = [inspect.Parameter("inputs", inspect.Parameter.VAR_POSITIONAL)]
        by_place = [each for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
        takes_all = any(each.kind is each.VAR_POSITIONAL for each in parameters)
        self._places = float("inf") if takes_all else len(by_place)
        self._names = {each.name for each in parameters if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)}
        self._takes_all_names = any(each.kind is each.VAR_KEYWORD for each in parameters)
        self._has_warned = False

    def __call__(self, inputs: Any) -> Any:
        """Return the output of the module."""
        if isinstance(inputs, Mapping):
            named = inputs if self._takes_all_names else {name: inputs[name] for name in inputs if name in self._names}
            if named:
                self._name_others(inputs.keys() - named.keys())
                return self._module(**named)
        elif isinstance(inputs, tuple | list) and len(inputs) <= self._places:
            return self._module(*inputs)
        return self._module(inputs)

    def _name_others(self, names: Set[str]) -> None:
        """Warn once about columns that the module does not take. Hugging Face datasets often have some."""
        if names and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"forward() has no parameter {' or '.join(map(repr, sorted(names)))}, so the module does not get this "
                "part of the examples",
                stacklevel=2,
            )
