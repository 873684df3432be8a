"""Makes PyTorch bitwise reproducible, and samples its floating-point behaviour."""

from __future__ import annotations

import os

import torch

from paramserver.models.arithmetic_sample import Sample, sample_inputs


def enable_determinism(device: torch.device) -> None:
    """Make this process use deterministic algorithms if the device is a GPU. On a CPU, they are the default.

    An operation without such an algorithm still runs, and PyTorch warns about it. Source: PyTorch's note
    "Reproducibility".
    """
    if device.type == "cpu":
        return
    # cuBLAS reads this when it is first used.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    if not torch.are_deterministic_algorithms_enabled():
        torch.use_deterministic_algorithms(True, warn_only=True)
        # Do not fill new memory: filling is slow, and matters only to code that reads memory before writing it.
        torch.utils.deterministic.fill_uninitialized_memory = False
    # Stop cuDNN from choosing its algorithms by timing them, which is not reproducible.
    torch.backends.cudnn.benchmark = False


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
