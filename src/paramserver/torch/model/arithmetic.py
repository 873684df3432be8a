"""PyTorch's floating-point behaviour: the precision that a program has chosen, and a sample of the results."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from paramserver.models.arithmetic_sample import Sample, sample_inputs

#: The value of `torch.set_float32_matmul_precision`, and whether cuDNN may round to TF32.
Precision = tuple[str, bool]


def current_precision() -> Precision:
    """Return this process's settings for float32, which a new process does not inherit."""
    # PyTorch has two interfaces for them. The older one raises an error once a program has used the newer one.
    try:
        matmul = torch.get_float32_matmul_precision()
    except RuntimeError:
        matmul = "high" if torch.backends.cuda.matmul.fp32_precision == "tf32" else "highest"
    try:
        return matmul, torch.backends.cudnn.allow_tf32
    except RuntimeError:
        return matmul, torch.backends.cudnn.conv.fp32_precision == "tf32"


@contextmanager
def using_precision(precision: Precision | None) -> Iterator[None]:
    """Compute with this precision in the block. None keeps the process's own."""
    if precision is None or precision == (before := current_precision()):
        yield
        return
    _set_precision(precision)
    try:
        yield
    finally:
        _set_precision(before)


def _set_precision(precision: Precision) -> None:
    matmul, torch.backends.cudnn.allow_tf32 = precision
    torch.set_float32_matmul_precision(matmul)


def sample(device: torch.device) -> Sample:
    """Run the kinds of operations that choose their code by the hardware. Draws no random numbers."""
    x, w = (torch.tensor(each, dtype=torch.float32, device=device) for each in sample_inputs())
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with torch.autocast(device.type, enabled=False):
            scores = x @ w
            images = x.reshape(2, 32, 15, 20)
            filters = w.flatten()[: 8 * 32 * 9].reshape(8, 32, 3, 3)
            results = scores, scores.log_softmax(1), scores.tanh(), x.sum(1), torch.conv2d(images, filters)
    finally:
        torch.set_num_threads(threads)
    hardware = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    if device.type == "cpu":
        hardware = torch.backends.cpu.get_cpu_capability()
    values = torch.cat([each.flatten() for each in results]).cpu().numpy()
    return Sample(f"torch {torch.__version__} on {hardware}", values)
