"""Notices an optimizer that steps inside the inner loop, or that was not passed to `join`."""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from paramserver.torch.loop.state.loop_state import LoopState
from paramserver.wire.errors import RequestError


def guard_optimizers(state: LoopState, is_in_parts: Callable[[], bool], is_shared: bool) -> Callable[[], None]:
    """Check every step of any optimizer until the returned function is called.

    Args:
        is_shared: whether the run has other processes or can be restarted.
    """
    first_steps = WeakKeyDictionary[torch.optim.Optimizer, int]()

    def check(optimizer: torch.optim.Optimizer, *_arguments: object) -> None:
        if optimizer in state.objects.optimizers.values():
            if is_in_parts():
                raise RequestError(
                    "optimizer.step() belongs after the loop `for batch in step:`. Inside it, .grad is the gradient of "
                    "only one part of the batch"
                )
        # An optimizer that lives for a single step, as for an adversarial example, is no part of the run.
        elif is_shared and first_steps.setdefault(optimizer, state.position.number) != state.position.number:
            parameters = {p for group in optimizer.param_groups for p in group["params"]}
            has_state = any(optimizer.state.values()) or "initial_lr" in optimizer.param_groups[0]
            if has_state or not parameters <= {*state.objects.tensors().parameters.values()}:
                raise RequestError(
                    f"the loop uses an optimizer ({type(optimizer).__name__}) that was not passed to join, so it would "
                    "differ between processes or after a restart. Create it before join, and pass it with its modules. "
                    "For a later phase, you can also use add_param_group, or end the loop and call join again"
                )

    return register_optimizer_step_pre_hook(check).remove  # type: ignore[no-any-return]
