"""Records how a program initialises a sparse embedding on the meta device, whose weight has no values to show it.

Importing this module registers a hook with PyTorch. It gives each such weight a subclass of `Parameter`, and leaves all
other parameters alone. The subclass notes the edits whose result the servers can draw: random values around 0. PyTorch
counts every edit, so any other edit leaves the record out of date, and is noticed too.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from numbers import Real
from statistics import NormalDist
from typing import Any, Self

import torch
from torch import Tensor, nn

_CONSTRUCTORS = nn.Embedding.__init__.__code__, nn.EmbeddingBag.__init__.__code__
#: The frames between the hook and the constructor, with room for a subclass that overrides `__setattr__`.
_MAX_FRAMES = 8


@dataclass
class _Record:
    #: The standard deviation of the values; None unless their mean is 0.
    std: float | None
    #: PyTorch's count of the weight's edits when `std` was set.
    version: int
    padding_idx: int | None


def _noting(method: str, new_std: Callable[..., float | None]) -> Callable[..., Any]:
    """Return an in-place method that records its result. `new_std` gets the old value and the method's arguments."""

    def edit(self: RecordingWeight, *arguments: Any, **named: Any) -> Any:
        old = self.recorded_std
        result = getattr(Tensor, method)(self, *arguments, **named)
        std = new_std(old, *arguments, **named)
        if self._rows is not None:
            # The padding row of a table is zero anyway.
            std = old if self._rows == self._record.padding_idx and std == 0 else None
        self._note(std)
        return result

    return edit


def _normal(_old: float | None, mean: float = 0, std: float = 1, **_: Any) -> float | None:
    return float(std) if mean == 0 else None


def _uniform(_old: float | None, low: float = 0, to: float = 1, **named: Any) -> float | None:
    return float(to) / math.sqrt(3) if named.get("from", low) == -to else None


def _filled(_old: float | None, value: Any = 0) -> float | None:
    return 0.0 if isinstance(value, Real) and not value else None


def _multiplied(old: float | None, other: Any) -> float | None:
    return old * abs(float(other)) if old is not None and isinstance(other, Real) else None


def _divided(old: float | None, other: Any, rounding_mode: str | None = None) -> float | None:
    return _multiplied(old, 1 / other) if isinstance(other, Real) and other and not rounding_mode else None


def _truncated(mean: float, std: float, a: float, b: float, **_: Any) -> float | None:
    if mean != 0 or a != -b or min(std, b) <= 0:
        return None
    normal, bound = NormalDist(), b / std
    return std * math.sqrt(1 - 2 * bound * normal.pdf(bound) / (2 * normal.cdf(bound) - 1))


class RecordingWeight(nn.Parameter):  # type: ignore[misc]
    """The weight of a sparse embedding on the meta device, or a view of it."""

    _record: _Record
    #: The index that has selected this view; None for the whole weight.
    _rows: Any = None

    normal_ = _noting("normal_", _normal)
    uniform_ = _noting("uniform_", _uniform)
    fill_ = _noting("fill_", _filled)
    zero_ = _noting("zero_", _filled)
    mul_ = __imul__ = _noting("mul_", _multiplied)
    div_ = __itruediv__ = _noting("div_", _divided)

    @property
    def recorded_std(self) -> float | None:
        """The standard deviation of the values; None unless they are known to be random around 0, or all 0."""
        return self._record.std if self._version == self._record.version else None

    def _note(self, std: float | None) -> None:
        self._record.std, self._record.version = std, self._version

    def _view(self, tensor: Tensor, rows: Any) -> Self:
        tensor.__class__ = type(self)
        tensor._record, tensor._rows = self._record, rows
        return tensor  # type: ignore[no-any-return]

    def detach(self) -> Self:
        """Return a view that records its edits too."""
        return self._view(Tensor.detach(self), self._rows)

    @property
    def data(self) -> Self:
        """Unlike in PyTorch, edits of this view count as edits of the weight."""
        return self.detach()

    @data.setter
    def data(self, values: Tensor) -> None:
        # `weight.data *= 2` and `Module.to` assign the weight's own values.
        if getattr(values, "_record", None) is not self._record and values.dtype == self.dtype:
            self._note(None)
        Tensor.data.__set__(self, values)

    def __getitem__(self, index: Any) -> Self:
        is_row = isinstance(index, int) and self._rows is None
        return self._view(Tensor.__getitem__(self, index), range(len(self))[index] if is_row else "some")

    def __setitem__(self, index: Any, values: Any) -> None:
        if isinstance(index, int) and isinstance(values, Real):
            self[index].fill_(values)
        else:
            Tensor.__setitem__(self, index, values)

    @property
    def is_meta(self) -> bool:
        """Some functions of `nn.init` only read this, and return. Their arguments are found in the caller's frame."""
        caller = inspect.currentframe().f_back  # type: ignore[union-attr]
        if caller is not None and caller.f_globals is vars(nn.init):
            is_truncated = "trunc_normal" in caller.f_code.co_name and self._rows is None
            self._note(_truncated(**caller.f_locals) if is_truncated else None)
        return True

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return _restore, (Tensor.detach(self), self.requires_grad, self.recorded_std, self._record.padding_idx)

    def __deepcopy__(self, _memo: Any) -> nn.Parameter:
        restore, arguments = self.__reduce_ex__(None)
        return restore(*arguments)


def _restore(like: Tensor, requires_grad: bool, std: float | None, padding_idx: int | None) -> nn.Parameter:
    return _recording(nn.Parameter(torch.empty_like(like), requires_grad), std, padding_idx)


def _recording(weight: nn.Parameter, std: float | None, padding_idx: int | None) -> nn.Parameter:
    weight.__class__ = RecordingWeight
    weight._record = _Record(std, weight._version, padding_idx)
    return weight


def _is_sparse(layer: nn.Module) -> bool:
    """Return `layer.sparse`. The constructor sets that last, so until then its argument is read from its frame."""
    frame = inspect.currentframe()
    for _ in range(_MAX_FRAMES):
        if frame is not None and frame.f_code not in _CONSTRUCTORS:
            frame = frame.f_back
    return bool(getattr(layer, "sparse", frame is not None and frame.f_locals.get("sparse")))


def _watch(layer: nn.Module, name: str, weight: Any) -> None:
    is_embedding = name == "weight" and isinstance(layer, nn.Embedding | nn.EmbeddingBag)
    if is_embedding and type(weight) is nn.Parameter and weight.is_meta and _is_sparse(layer):
        _recording(weight, None, getattr(layer, "padding_idx", None))


nn.modules.module.register_module_parameter_registration_hook(_watch)
