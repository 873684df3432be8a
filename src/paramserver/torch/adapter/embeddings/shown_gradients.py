"""The `.grad` of tables. The loop gets a copy, which it may read or clear, but not edit."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from paramserver.torch.adapter.embeddings.row_gradients import Lookup, sum_gradients
from paramserver.torch.model.embeddings.weights import SparseWeight
from paramserver.wire.errors import ModelError

GRADIENT_ADVICE = (
    "To clip, pass clip_norm to connect. To scale it, register a hook on the rows that the embedding returns"
)


class _SparseGradient(Tensor):  # type: ignore[misc]
    """Explains why PyTorch's clipping fails, which it does for any sparse gradient."""

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, arguments: Any = (), named: Any = None) -> Any:
        try:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*arguments, **(named or {}))
        except NotImplementedError:
            raise ModelError(f"a table's gradient is sparse, so {function.__name__} fails. {GRADIENT_ADVICE}") from None


class ShownGradient:
    """The gradient that some lookups have given a table so far."""

    def __init__(self, name: str, weight: SparseWeight, lookups: list[Lookup]) -> None:
        self._name = name
        group = lookups[0].group
        ((bundle, rows),) = sum_gradients(lookups, torch.float64)
        keys = torch.from_numpy(bundle.keys)[None]
        self._values = torch.from_numpy(rows).to(group.dtype)
        shape = weight.parameter.shape
        self.tensor = torch.sparse_coo_tensor(
            keys, self._values.clone(), shape, is_coalesced=True, check_invariants=False
        )
        self.tensor.__class__ = _SparseGradient

    def was_cleared(self) -> bool:
        """Return whether the loop has set the gradient to zero; raise `ModelError` after any other edit."""
        values = self.tensor._values()
        if values.shape == self._values.shape and values.allclose(self._values, 0, 0, equal_nan=True):
            return False
        if values.any():
            raise ModelError(
                f"the loop changes the .grad of {self._name}, which is only this rank's part. {GRADIENT_ADVICE}"
            )
        return True
