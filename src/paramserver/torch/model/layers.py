"""The parts of a module: their modes, their batch normalisations, and their device."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from paramserver.system.cores import local_rank
from paramserver.wire.errors import RequestError

#: A buffer of batch normalisation that only counts the steps.
STEP_COUNTER_NAME = "num_batches_tracked"


def without_compiler(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module that `torch.compile` was given, whose parameters have their usual names."""
    return getattr(module, "_orig_mod", module)


def parts_in_evaluation(module: torch.nn.Module) -> list[str]:
    """Return the parts in evaluation mode, if the module as a whole is in training mode."""
    return [name for name, part in module.named_modules() if not part.training] if module.training else []


def evaluation_note(module: torch.nn.Module, parts: Sequence[str]) -> str:
    """Return a note if dropout is off in these parts, as in a pretrained model inside a new module; else nothing."""
    named = dict(module.named_modules())
    off = [name for name in parts if isinstance(named[name], torch.nn.modules.dropout._DropoutNd) and named[name].p]
    if not off:
        return ""
    names = f"{off[0]} and others" if len(off) > 1 else off[0]
    return (
        f"the dropout of {names} is off, because these parts are in evaluation mode, "
        "as from_pretrained leaves them. To train with dropout, call module.train() first"
    )


def allow_single_rows(module: torch.nn.Module) -> list[Any]:
    """Let the batch normalisations of a module take a batch of one row. Return the handles of their hooks."""
    kind = torch.nn.modules.batchnorm._BatchNorm
    norms = [part for part in module.modules() if isinstance(part, kind) and part.track_running_stats]
    return [part.register_forward_pre_hook(_normalise_single) for part in norms]


def _normalise_single(part: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
    """Let a batch normalisation use its running statistics if each channel has a single value, which has no variance.

    The last batch of an epoch can have one row. PyTorch would raise an error, so its users usually drop that row.
    """
    if part.training and any(values.numel() == values.shape[1] for values in inputs[:1]):
        # The next step restores the training mode.
        part.eval()


def checked_device(device: Any) -> torch.device:
    """Return a device with its index, as its tensors report it.

    Raises:
        RequestError: if this process cannot compute there.
    """
    try:
        empty = torch.empty(0, device=device)
    except (AssertionError, ImportError, RuntimeError, TypeError) as error:
        reason = str(error).partition("\n")[0]
        raise RequestError(f"device is {device!r}, which PyTorch cannot use here: {reason:.200}") from None
    if empty.is_meta:
        raise RequestError("device is 'meta', which has no values: name the device that computes, such as 'cuda'")
    return empty.device


def device_for(requested: str) -> str:
    """Return the device of this process. By default and for "cuda", a machine's GPUs go to its processes in turn."""
    if requested not in ("", "cuda"):
        return requested
    count = torch.cuda.device_count()
    return f"cuda:{local_rank() % count}" if count else requested or "cpu"
