"""The weight of a table while its rows are on the servers. Each use has PyTorch's effect, or is refused."""

from __future__ import annotations

import weakref
import zlib
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, NoReturn, Protocol, Self

import torch
from torch import Tensor, nn

from paramserver.torch.adapter.embeddings.shown_gradients import GRADIENT_ADVICE
from paramserver.torch.model.embeddings.stand_in import StandIn, call_with_stand_ins, map_arguments, uncompiled
from paramserver.torch.model.embeddings.weights import SparseWeight, replaced
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys

SAVE_ADVICE = "call run.save(FILE) inside the `with` block, and load that file with paramserver.torch.load"

#: The name under which a `_Forwarding` parameter has its stand-in.
_STAND_IN = "_stand_in"
_FORWARDED = frozenset(name for name in dir(Tensor) if not name.startswith("_"))


class _Tables(Protocol):
    """What a weight needs of `Tables`."""

    is_in_step: bool

    def look_up(self, name: str, function: Any, indices: Tensor, keys: Keys, options: Mapping[str, Any]) -> Tensor: ...
    def read(self, name: str, out: Tensor, is_saved: bool = False) -> None: ...
    def gradient_of(self, name: str) -> Tensor | None: ...
    def drop_gradient(self, name: str) -> None: ...


class RemoteWeight(StandIn):
    """What a table's layers have as their `weight`. The original parameter forwards to it, wherever it was kept.

    A lookup pulls only its rows. Any other read fetches all rows, which are kept until `release`.
    """

    def __init__(
        self, name: str, weight: SparseWeight, device: torch.device, tables: _Tables, frozen: set[str]
    ) -> None:
        super().__init__(name, weight, device)
        self._weight = weight
        self._tables = tables
        #: The names of the frozen tables. All tables share this set, so that a backward pass checks them at once.
        self._frozen = frozen
        parameter = weight.parameter
        parameter.grad = None
        if _is_on_gpu(parameter):
            # Free the GPU's memory. The servers have the rows now.
            parameter.data = parameter.new_zeros(()).expand(parameter.shape)
        #: Shares the parameter's memory and its count of edits, like any view that the loop has taken before.
        self._original = Tensor.detach(parameter)
        #: Has the fetched rows. It is always the same tensor, so it counts the edits of views from earlier steps too.
        self._rows = self._like.detach().requires_grad_()
        #: The checksum of the fetched rows, which also shows edits through numpy; None if there are none.
        self._checksum: int | None = None
        self._edits = self._count_edits()
        #: Undoes `install`; None before it and after `restore`.
        self._undo: ExitStack | None = None

    def install(self) -> None:
        """Take the place of the parameter."""
        parameter, undo = self._weight.parameter, ExitStack()
        self._undo = undo
        for tensor in parameter, self._rows:
            undo.enter_context(tensor.register_hook(partial(RemoteWeight._check_gradient, weakref.proxy(self))))
        undo.callback(setattr, parameter, "__class__", type(parameter))
        undo.callback(vars(parameter).pop, _STAND_IN)
        vars(parameter)[_STAND_IN] = self
        parameter.__class__ = _Forwarding
        for layer in self._weight.layers:
            # Attribute access finds these first, and `parameters()` still finds the parameter.
            own = {"weight": self, "_apply": partial(self._convert, layer)}
            own["_save_to_state_dict"] = partial(self._add_to_state, layer)
            vars(layer).update(own)
            for attribute in own:
                undo.callback(vars(layer).pop, attribute, None)
            undo.enter_context(layer.register_load_state_dict_pre_hook(self._refuse_loading))

    def memory(self) -> Tensor:
        """Return a tensor for `restore`, to be filled with the rows."""
        return self._original.new_empty(self._original.shape) if _is_on_gpu(self._original) else self._original.data

    def restore(self, rows: Tensor) -> None:
        """Give the layers their parameter again, with these rows."""
        assert self._undo is not None
        self._undo.close()
        self._undo = None
        self._weight.parameter.data = rows
        self._weight.parameter.requires_grad = self.requires_grad

    def release(self) -> bool:
        """Free the fetched rows. Return False, once, if the loop has edited them or the parameter."""
        is_unchanged = True
        if self._checksum is not None:
            is_unchanged = self._checksum == _checksum_of(self._rows)
            self._rows.data, self._rows.grad, self._checksum = self._like, None, None
        before, self._edits = self._edits, self._count_edits()
        return is_unchanged and self._edits == before

    def _count_edits(self) -> int:
        return self._original._version + self._rows._version  # type: ignore[no-any-return]

    def _compute(self, function: Any, indices: Tensor, keys: Keys, options: Mapping[str, Any]) -> Tensor:
        return self._tables.look_up(self._name, function, indices, keys, options)

    def whole(self, use: str) -> Tensor:
        """Return all rows. A backward pass that reaches them in a step is refused."""
        if not self._weight.is_whole:
            raise self.refusal(use)
        if self._undo is None:
            return self._weight.parameter
        # Only the `forward` of a custom `autograd.Function` has this state. It would not see a tensor to differentiate.
        if not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled()) and self.requires_grad:
            self._check_gradient()
        if self._checksum is None:
            with torch.inference_mode(False):
                rows = torch.empty_like(self._original, device="cpu")
                self._tables.read(self._name, rows)
                self._checksum = _checksum_of(rows)
                self._rows.data = rows.to(self._like.device)
        return self._rows.requires_grad_(self.requires_grad)

    def _check_gradient(self, _gradient: Tensor | None = None) -> None:
        if self._tables.is_in_step:
            raise self.refusal("its loss, such as a penalty or a product with all rows")

    @property
    def requires_grad(self) -> bool:
        """False while the table is frozen."""
        return self._name not in self._frozen

    @requires_grad.setter
    def requires_grad(self, requires_grad: bool) -> None:
        if requires_grad:
            self._frozen.discard(self._name)
        else:
            self._frozen.add(self._name)

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Freeze or unfreeze the table."""
        self.requires_grad = requires_grad
        return self

    @property
    def grad(self) -> Tensor | None:
        """This rank's gradient in the current step, as a sparse tensor."""
        return self._tables.gradient_of(self._name)

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        if gradient is not None:
            raise ModelError(f"the loop sets the .grad of {self._name}, which is a table. {GRADIENT_ADVICE}")
        self._tables.drop_gradient(self._name)

    def register_hook(self, _hook: Any) -> NoReturn:
        """Refuse a hook, which no backward pass would call."""
        refuse_hook(self._name)

    register_post_accumulate_grad_hook = register_hook

    def _convert(self, layer: nn.Module, convert: Callable[[Tensor], Tensor], recurse: bool = True) -> nn.Module:
        """Replace `Module._apply`, which `to` calls. The rows stay where they are."""
        if convert(self._like.new_empty(0)).dtype != self._like.dtype:
            raise ModelError(f"{self._name} is on the servers: convert the model before connect, or use torch.autocast")
        with replaced({self._name: self._weight}, {self._name: None}):
            return type(layer)._apply(layer, convert, recurse)

    def _add_to_state(self, layer: nn.Module, state: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        if not self._weight.is_whole:
            raise ModelError(f"state_dict() cannot hold {self._name}, which is on the meta device: {SAVE_ADVICE}")
        state[f"{prefix}weight"] = torch.empty_like(self._original, device="cpu")
        self._tables.read(self._name, state[f"{prefix}weight"], is_saved=True)
        with replaced({self._name: self._weight}, {self._name: None}):
            type(layer)._save_to_state_dict(layer, state, prefix, keep_vars)

    def _refuse_loading(self, *_: Any) -> NoReturn:
        raise ModelError(
            f"{self._name} is on the servers: call load_state_dict before connect, or after the `with` block"
        )

    def __deepcopy__(self, _: Any) -> NoReturn:
        refuse_copy(self._name)

    __reduce_ex__ = __deepcopy__


class _Forwarding(nn.Parameter):  # type: ignore[misc]
    """The class of a table's parameter while its own rows are stale."""

    def __getattribute__(self, name: str) -> Any:
        if name in _FORWARDED:
            return getattr(vars(self)[_STAND_IN], name)
        return super().__getattribute__(name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in _FORWARDED:
            setattr(vars(self)[_STAND_IN], name, value)
        else:
            super().__setattr__(name, value)

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, arguments: Any = (), named: Any = None) -> Any:
        if function.__name__ == "__get__":
            # A private attribute, such as `_version`.
            with torch._C.DisableTorchFunctionSubclass():
                return function(*arguments)
        arguments, named = map_arguments(cls, lambda each: vars(each)[_STAND_IN], arguments, named or {})
        return uncompiled(call_with_stand_ins)(function, arguments, named)

    def __len__(self) -> int:
        return len(vars(self)[_STAND_IN])

    def __repr__(self) -> str:
        return repr(vars(self)[_STAND_IN])

    def __deepcopy__(self, memo: Any) -> Any:
        return vars(self)[_STAND_IN].__deepcopy__(memo)

    __reduce_ex__ = __deepcopy__


def refuse_copy(name: str) -> NoReturn:
    """Raise the error for a copy of the model, which would combine old dense layers with the newest rows."""
    raise ModelError(f"the model cannot be copied or pickled while {name} is on the servers: use its state_dict()")


def refuse_hook(name: str) -> NoReturn:
    """Raise the error for a hook on the weight of a table."""
    raise ModelError(
        f"{name} is a table, so no backward pass would call a hook on it: register the hook on the rows that the "
        "embedding returns"
    )


def _checksum_of(rows: Tensor) -> int:
    return zlib.crc32(rows.detach().cpu().contiguous().view(torch.uint8).numpy())


def _is_on_gpu(tensor: Tensor) -> bool:
    return not (tensor.is_cpu or tensor.is_meta)
