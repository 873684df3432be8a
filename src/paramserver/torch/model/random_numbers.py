"""Seeds the random numbers of PyTorch, numpy and Python for one block of code."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch

#: The bit generator behind numpy's global random functions during a step.
_STEP_GENERATOR = np.random.MT19937()


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Make random numbers the same in every process that runs this block with the same seed."""
    # Seed the generators directly, because `torch.manual_seed` takes a millisecond even without a GPU.
    generators = [torch.default_generator, *(torch.cuda.default_generators if torch.cuda.is_available() else ())]
    states = random.getstate(), [each.get_state() for each in generators]
    # Swapping numpy's generator is faster than copying its state.
    numpy_generator = np.random.mtrand.get_bit_generator()
    np.random.mtrand.set_bit_generator(_STEP_GENERATOR)
    for generator in generators:
        generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.mtrand.set_bit_generator(numpy_generator)
        for generator, state in zip(generators, states[1], strict=True):
            generator.set_state(state)
