"""A state keeps its values and types, and is a file that the safetensors library reads."""

from __future__ import annotations

import math
from collections import Counter, deque

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")


def test_nested_values_keep_their_types_and_bits() -> None:
    from safetensors.torch import load

    from paramserver.torch.loop.state.state_file import dumps, loads

    weight = torch.randn(3, 4)
    state = {
        "tensors": [weight, weight.T, weight[1], torch.tensor(3), torch.ones(2, dtype=torch.bfloat16), torch.ones(0)],
        0: (math.inf, 0.1, None, True, "text", b"\0", {1}, ["tensor", "0"], torch.float16),
        "others": [Counter({3: 1}), deque([1], 5), np.float32(0.1), np.arange(6).reshape(2, 3), np.bool_(True)],
    }
    assert repr(loads(data := dumps(state))) == repr(state)
    assert any(torch.equal(each, weight) for each in load(data).values() if each.shape == weight.shape)


def test_an_object_that_could_run_code_is_refused_by_its_type() -> None:
    from paramserver.torch.loop.state.state_file import dumps

    with pytest.raises(TypeError, match="Linear"):
        dumps({"best": torch.nn.Linear(1, 1)})
