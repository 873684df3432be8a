"""Switches off a loop's `GradScaler`, whose `step` would have unscaled the gradients.

Outside float16, scaling by a power of two and unscaling changes nothing, so the result is that of the plain loop.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from paramserver.torch.adapter.loss.interception import Interception
from paramserver.wire.errors import ModelError

_SCALE = Interception(torch.amp.GradScaler, "scale")


def switch_off_scalers(stack: ExitStack) -> None:
    """Disable each scaler at its first use, until the stack is closed. Raise `ModelError` there if it is needed."""

    def scale(original: Callable[..., Any], scaler: Any, outputs: Any) -> Any:
        if scaler.is_enabled():
            outputs = outputs if isinstance(outputs, Tensor | tuple) else [*outputs]
            if _uses_float16([outputs] if isinstance(outputs, Tensor) else outputs):
                raise ModelError(
                    "the loop uses a GradScaler with float16. After an overflow, it would have to skip the step and "
                    "lower the scale on all ranks: pass dtype=torch.bfloat16 to autocast, which needs no scaling"
                )
            scaler._enabled = False
            stack.callback(setattr, scaler, "_enabled", True)
        return original(scaler, outputs)

    stack.enter_context(_SCALE.handled_by(scale))


def _uses_float16(losses: Any) -> bool:
    pending: list[Any] = [getattr(loss, "grad_fn", None) for loss in losses]
    seen = {None}
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            # Compiled code is a single node, which shows only what it has saved.
            tensors = *node._input_metadata, *getattr(node, "saved_tensors", ())
            if any(each is not None and each.dtype == torch.float16 for each in tensors):
                return True
            pending += (child for child, _ in node.next_functions)
    return False
