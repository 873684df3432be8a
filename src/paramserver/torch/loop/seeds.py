"""Random numbers that follow from the position in the run, not from what a process has computed before."""

from __future__ import annotations

import hashlib
import random

import numpy as np
import torch


def seed_of(*position: object) -> int:
    """Return a 32-bit seed for a position, such as (seed of the run, "part", round, shard)."""
    return int.from_bytes(hashlib.blake2s(repr(position).encode(), digest_size=4).digest(), "little")


def is_seeded() -> bool:
    """Return whether the script has set a seed. PyTorch chooses one of 64 bits by itself."""
    return bool(torch.initial_seed() < 2**32)


def seed_all(seed: int) -> None:
    """Seed the global generators of Python, numpy and PyTorch."""
    random.seed(seed)
    # Give numpy a different seed: it uses the same algorithm as PyTorch, and would draw the same integers.
    np.random.seed(seed_of(seed))
    # Avoid `torch.manual_seed` without a GPU: it seeds every kind of device, and takes ten times as long.
    if torch.cuda.is_initialized() or torch.backends.mps.is_available():
        torch.manual_seed(seed)
    else:
        torch.default_generator.manual_seed(seed)
