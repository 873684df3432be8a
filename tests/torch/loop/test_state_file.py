"""A state keeps its values and types, and is a file that the safetensors library reads."""

from __future__ import annotations

import json
import math
from collections import Counter, deque
from collections.abc import Iterator

import numpy as np
import psutil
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


@pytest.mark.filterwarnings("ignore:Sparse")
def test_sparse_tensors_keep_their_layouts() -> None:
    from paramserver.torch.loop.state.state_file import dumps, loads

    state = [torch.eye(3).to_sparse_coo(), torch.eye(3).to_sparse_csr()]
    assert repr(loads(dumps(state))) == repr(state)


def crafted(tree: object, **tensors: tuple[list[int], list[int]]) -> bytes:
    header = {name: {"dtype": "I64", "shape": shape, "data_offsets": place} for name, (shape, place) in tensors.items()}
    text = json.dumps(header | {"__metadata__": {"state": json.dumps(tree)}}).encode()
    return len(text).to_bytes(8, "little") + text


@pytest.mark.filterwarnings("ignore:Sparse")
def test_a_small_state_cannot_describe_large_or_overlapping_tensors() -> None:
    from paramserver.torch.loop.state.state_file import loads

    parts, empty = [["tensor", name, True] for name in "abc"], ([0], [0, 0])
    for data, why in (
        (crafted(0, a=([1], [0, 8]), b=([1], [0, 8])) + bytes(16), "overlaps"),
        (crafted(0, a=([10**8], [0, 8])) + bytes(8), "does not fit its shape"),
        (crafted(["csr", parts, [10**8, 1]], a=empty, b=empty, c=empty), "crow_indices"),
        (crafted(["defaultdict", "int", parts[0]], a=([10**6, 0], [0, 0])), "unknown entry"),
        ((10**9).to_bytes(8, "little"), "its header has"),
    ):
        with pytest.raises((ValueError, RuntimeError), match=why):
            loads(data)


@pytest.mark.long
def test_a_tensor_takes_no_memory_before_its_bytes_arrive() -> None:
    from paramserver.torch.loop.state.state_file import read

    def chunks() -> Iterator[bytes]:
        before = psutil.Process().memory_info().rss
        yield crafted(0, a=([10**8], [0, 8 * 10**8]))
        assert psutil.Process().memory_info().rss < before + 10**8

    was_deterministic = torch.are_deterministic_algorithms_enabled()
    # This makes `torch.empty` fill its memory.
    torch.use_deterministic_algorithms(True)
    try:
        with pytest.raises(ValueError, match="ends too early"):
            read(chunks())
    finally:
        torch.use_deterministic_algorithms(was_deterministic)
