"""Random numbers that depend on the position in the run, and not on what a process has computed before."""

from __future__ import annotations

import hashlib
import random

import numpy as np
import torch


def seed_all(*position: object) -> int:
    """Seed PyTorch, numpy and Python for a position, such as `(seed, "step", 7, rank)`, and return PyTorch's seed."""
    digest = hashlib.sha256(repr(position).encode()).digest()
    seed = int.from_bytes(digest[:4])
    # `torch.manual_seed` seeds every kind of device, which is slow even if there is none.
    if torch.cuda.is_initialized() or torch.backends.mps.is_available():
        torch.manual_seed(seed)
    else:
        torch.default_generator.manual_seed(seed)
    # All three use the same algorithm, so with the same seed they would draw related numbers.
    np.random.seed(int.from_bytes(digest[4:8]))
    random.seed(int.from_bytes(digest[8:12]))
    return seed
