"""An object that takes the place of an embedding's weight. It supports lookups, and refuses edits."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from paramserver.torch.model.embeddings.weights import SparseWeight
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Keys

#: Takes keys of shape (n,). Returns a tensor of rows, and the index of each key's row in it.
RowSource = Callable[[Keys], tuple[torch.Tensor, NDArray[np.int64]]]

#: The attributes of a tensor that depend only on its shape, dtype and device.
_METADATA = frozenset(
    {"shape", "size", "ndim", "dim", "numel", "nelement", "dtype", "element_size", "is_floating_point", "is_complex"}
    | {"device", "is_cpu", "is_cuda", "is_meta", "layout", "is_sparse", "is_leaf", "grad_fn", "itemsize", "nbytes"}
    | {"new_empty", "new_full", "new_ones", "new_tensor", "new_zeros"}
)

_OPERATORS = "add", "sub", "mul", "truediv", "pow", "matmul"
_EDITING_OPERATORS = frozenset({"__setitem__", *(f"__i{name}__" for name in _OPERATORS)})
_READING_OPERATORS = (
    *(f"__{name}__" for name in ("getitem", "iter", "array", "neg", "abs", "lt", "le", "gt", "ge", "eq", "ne")),
    *(f"__{side}{name}__" for name in _OPERATORS for side in ("", "r")),
)

#: What `uncompiled` has returned. Wrapping a function takes longer than a small lookup.
_uncompiled: dict[Callable[..., Any], Callable[..., Any]] = {}


class StandIn:
    """The weight of an embedding whose rows are elsewhere.

    This is not a tensor, so no operation can compute with wrong values by accident. PyTorch passes every function that
    gets it to `__torch_function__`. It is no `ABC`, which would slow down the checks of types in each of these calls.
    """

    requires_grad = True

    def __init__(self, name: str, weight: SparseWeight, device: torch.device) -> None:
        self._name = name
        self._is_whole = weight.is_whole
        self._zero_row = weight.zero_row
        #: A single number that is expanded to the shape of the weight.
        self._like = torch.zeros((), dtype=weight.parameter.dtype, device=device).expand(weight.parameter.shape)

    @classmethod
    def __torch_function__(
        cls, function: Any, _types: Any, arguments: tuple[Any, ...] = (), named: Mapping[str, Any] | None = None
    ) -> Any:
        # The shapes depend on the data.
        return uncompiled(call_with_stand_ins)(function, arguments, named or {})

    def look_up(self, function: Any, indices: torch.Tensor, options: Mapping[str, Any]) -> Any:
        """Call `embedding` or `embedding_bag` with only the rows that it needs, and with indices into those rows.

        The result is on the device of the indices. For indices on the CPU, it is where the rows are.
        """
        if torch.jit.is_tracing():
            raise ModelError(
                f"a module that reads the rows of {self._name} on demand cannot be traced, because the trace would "
                "return the same rows for every input: call the module itself"
            )
        padding = options.get("padding_idx")
        if padding is not None and padding < 0:
            options = {**options, "padding_idx": padding + len(self)}
        if indices.dtype not in (torch.int32, torch.int64):
            raise RuntimeError(f"the indices of {self._name} are {indices.dtype}; int64 or int32 is expected")
        keys = (indices if indices.is_cpu else indices.cpu()).numpy().astype(np.int64, order="C").ravel()
        return self._compute(function, indices, keys, options)

    @abstractmethod
    def _compute(self, function: Any, indices: torch.Tensor, keys: Keys, options: Mapping[str, Any]) -> Any:
        """Return the result of a lookup. `keys` is a flat copy of its indices, which `check_range` has yet to see."""

    def whole(self, use: str) -> torch.Tensor:
        """Return all rows for a use that only reads them, if this kind of stand-in can."""
        raise self.refusal(use)

    def refusal(self, use: str) -> ModelError:
        """Return the error for a use that needs the whole weight."""
        advice = "call the embedding to get rows, as in items(ids)"
        if not self._is_whole:
            advice += ", or create it on a real device instead of meta"
        # `.data` mostly serves for edits, which a dense weight would not keep either.
        if use != "weight.data":
            advice += ". If the loss of training needs all rows, set sparse=False"
        return ModelError(
            f"the module uses {self._name} in {use}, but an embedding with sparse=True works only with the rows that "
            f"are looked up: {advice}"
        )

    def edit_refusal(self) -> ModelError:
        """Return the error for a change of the rows."""
        return ModelError(
            f"the program has changed {self._name}, but only the servers' optimizer can change a table. Set its "
            "first values before training. To constrain the rows, do so to the output of each lookup instead, as in "
            "normalize(embedding(ids), dim=-1)"
        )

    @property
    def grad(self) -> torch.Tensor | None:
        """None, because the rows get the gradients."""
        return None

    @property
    def data(self) -> torch.Tensor:
        """Unlike in PyTorch, edits of this view are counted."""
        return uncompiled(type(self).whole)(self, "weight.data").detach()

    @data.setter
    def data(self, _values: Any) -> None:
        raise self.edit_refusal()

    def __getattr__(self, name: str) -> Any:
        if name in _METADATA:
            return getattr(self._like, name)
        if not name.startswith("_") and hasattr(torch.Tensor, name):
            return uncompiled(StandIn._attribute)(self, name)
        raise AttributeError(name)

    def _attribute(self, name: str) -> Any:
        if _is_edit(name):
            raise self.edit_refusal()
        use = "an expression such as weight[x] or weight * 2" if name.startswith("_") else f"weight.{name}"
        return getattr(self.whole(use), name)

    def __len__(self) -> int:
        return self._like.shape[0]  # type: ignore[no-any-return]

    def __repr__(self) -> str:
        return f"<the embedding table {self._name} of shape {tuple(self._like.shape)}>"

    def __deepcopy__(self, _memo: Any) -> Self:
        # Share the table, which is read-only and may not fit in memory.
        return self


def _operator(name: str) -> Callable[..., Any]:
    return lambda self, *arguments, **named: uncompiled(StandIn._attribute)(self, name)(*arguments, **named)


for _name in (*_READING_OPERATORS, *_EDITING_OPERATORS):
    setattr(StandIn, _name, _operator(_name))


def _is_edit(name: str) -> bool:
    """Return whether the function of PyTorch with this name changes its first argument."""
    return name in _EDITING_OPERATORS or (name.endswith("_") and not name.endswith("__"))


class LocalStandIn(StandIn):
    """A stand-in whose rows come from a `RowSource` in this process."""

    def __init__(self, name: str, weight: SparseWeight, device: torch.device, source: RowSource) -> None:
        super().__init__(name, weight, device)
        self.source = source

    def _compute(self, function: Any, indices: torch.Tensor, keys: Keys, options: Mapping[str, Any]) -> Any:
        check_range(self._name, keys, len(self))
        if self._zero_row is None:
            rows, places = self.source(keys)
        else:
            is_stored = keys != self._zero_row
            rows, stored_places = self.source(keys[is_stored])
            places = np.full(keys.size, len(rows))
            places[is_stored] = stored_places
            rows = functional.pad(rows, (0, 0, 0, 1))
        rows = rows if indices.is_cpu else rows.to(indices.device)
        return call_with_rows(function, indices, keys, rows, places, options)


def check_range(name: str, keys: Keys, size: int) -> None:
    """Raise `IndexError`, as PyTorch does, unless an embedding of this size has all keys."""
    # A negative key is the largest as an unsigned number.
    if keys.size and int(keys.view(np.uint64).max()) >= size:
        outside = keys[(keys < 0) | (keys >= size)]
        raise IndexError(f"index {outside[0]} is out of range for {name}, which has {size} rows")


def call_with_rows(
    function: Any,
    indices: torch.Tensor,
    keys: Keys,
    rows: torch.Tensor,
    places: NDArray[np.int64],
    options: Mapping[str, Any],
) -> Any:
    """Call `embedding` or `embedding_bag` on the device of `rows`, in which `places` has the index of each key."""
    padding = options.get("padding_idx")
    if padding is not None:
        padded = np.flatnonzero(keys == padding)
        padding = int(places[int(padded[0])]) if padded.size else None
    # A bag's offsets and weights may be on another device, like its ids.
    options = {name: each.to(rows.device) if isinstance(each, torch.Tensor) else each for name, each in options.items()}
    renumbered = torch.from_numpy(places).to(rows.device, indices.dtype).view(indices.shape)
    return function(renumbered, rows, **{**options, "padding_idx": padding, "sparse": False})


def uncompiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that `torch.compile` does not trace. Importing the compiler only for this takes seconds."""
    if "torch._dynamo" not in sys.modules:
        return function
    if function not in _uncompiled:
        _uncompiled[function] = torch.compiler.disable(function)
    return _uncompiled[function]


def call_with_stand_ins(function: Any, arguments: tuple[Any, ...], named: Mapping[str, Any]) -> Any:
    """Compute a function of PyTorch that has a stand-in among its arguments."""
    if function in (functional.embedding, functional.embedding_bag) and isinstance(arguments[1], StandIn):
        # These functions always pass on their other arguments by name.
        indices, weight = arguments
        if named.get("max_norm") is not None:
            raise weight.edit_refusal()
        return weight.look_up(function, indices, named)
    if function in (torch.Tensor.to, torch.Tensor.type_as) and isinstance(arguments[-1], StandIn):
        return function(*arguments[:-1], arguments[-1]._like, **named)
    name = getattr(function, "__name__", str(function))
    if function in (torch.autograd.backward, torch.autograd.grad):
        _refuse_first(lambda each: each.refusal(f"the inputs of {name}()"), (*arguments, *named.values()))
    changed = [*arguments, *named.values()][:1] if _is_edit(name) or named.get("inplace") else []
    _refuse_first(StandIn.edit_refusal, (*changed, named.get("out")))
    arguments, named = map_arguments(StandIn, lambda each: each.whole(f"{name}()"), arguments, named)
    return function(*arguments, **named)


def _refuse_first(refusal: Callable[[StandIn], ModelError], values: tuple[Any, ...]) -> None:
    """Raise an error if there is a stand-in among the values."""

    def refuse(stand_in: StandIn) -> NoReturn:
        raise refusal(stand_in)

    map_arguments(StandIn, refuse, values, {})


def map_arguments(
    kind: type, change: Callable[[Any], Any], arguments: tuple[Any, ...], named: Mapping[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Change the arguments of one type. Like PyTorch, this also looks into lists and tuples."""

    def changed(value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(changed, value))
        return change(value) if isinstance(value, kind) else value

    return changed(tuple(arguments)), {name: changed(value) for name, value in named.items()}


def check_not_loaded(module: torch.nn.Module) -> None:
    """Raise a `ModelError` if a module reads its rows from the table of a trained model."""
    for path, layer in module.named_modules():
        if isinstance(vars(layer).get("weight"), StandIn):
            raise ModelError(
                f"{path or type(layer).__name__} reads its rows from a trained model, and cannot be trained itself: "
                "create a new module, and pass the result or its directory as start="
            )
