"""PyTorch's arithmetic is in a worker's hash, workers get the caller's precision, and a GPU is deterministic."""

from __future__ import annotations

import os
import subprocess
import sys
from functools import partial

import numpy as np
import pytest

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import torch

import paramserver as ps
from paramserver.torch.model.arithmetic import sample
from paramserver.torch.model.determinism import deterministic_on
from paramserver.worker.arithmetic import describe_platform

CPU = torch.device("cpu")
X, Y = np.ones((8, 3), np.float32), np.ones((8, 1), np.float32)

PRINT_HASH = """
import torch
from paramserver.torch.model.arithmetic import sample
from paramserver.worker.arithmetic import describe_platform
print(describe_platform().arithmetic, describe_platform(sample(torch.device("cpu"))).arithmetic)
"""


@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="needs a processor with AVX2")
@pytest.mark.long
def test_other_kernels_of_pytorch_change_the_hash_although_numpy_is_the_same() -> None:
    environment = os.environ | {"ATEN_CPU_CAPABILITY": "default"}
    said = subprocess.run([sys.executable, "-c", PRINT_HASH], env=environment, capture_output=True, check=True)
    of_numpy, of_torch = said.stdout.decode().split()
    assert of_numpy == describe_platform().arithmetic
    assert of_torch != describe_platform(sample(CPU)).arithmetic


def test_the_sample_depends_on_no_setting_of_the_user_and_changes_none() -> None:
    plain, threads, state = sample(CPU).values, torch.get_num_threads(), torch.get_rng_state()
    torch.set_num_threads(3)
    try:
        with torch.autocast("cpu"):
            assert sample(CPU).values.tobytes() == plain.tobytes()
        assert torch.get_num_threads() == 3
    finally:
        torch.set_num_threads(threads)
    assert torch.equal(torch.get_rng_state(), state)


def test_a_result_names_the_framework() -> None:
    result = ps.train(torch.nn.Linear(3, 1), (X, Y), loss=torch.nn.MSELoss(), steps=2, workers=0)
    assert [f"torch {torch.__version__} on " in each for each in result.platforms] == [True]


@pytest.mark.parametrize("mode", [0, 2])
def test_only_a_gpu_changes_the_settings_of_pytorch_and_the_strict_mode_stays(
    monkeypatch: pytest.MonkeyPatch, mode: int
) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ})
    torch.set_deterministic_debug_mode(mode)
    try:
        with deterministic_on(CPU):
            assert torch.get_deterministic_debug_mode() == mode
        with deterministic_on(CPU, torch.device("cuda")):
            assert torch.get_deterministic_debug_mode() == max(mode, 1)
        assert torch.get_deterministic_debug_mode() == mode
    finally:
        torch.use_deterministic_algorithms(False)


PRINT_PRECISION = """
import torch, paramserver as ps

def loss(output, y):
    backends = torch.backends.cuda.matmul, torch.backends.cudnn.conv
    return output.mean() * sum(2**place * (each.fp32_precision == "tf32") for place, each in enumerate(backends))

{}
module = torch.nn.Linear(1, 1)
before = module.bias.item()
ps.train(module, (torch.zeros(4, 1), torch.zeros(4)), loss=loss, steps=1, optimizer="sgd", lr=1, workers=1)
print(round(before - module.bias.item()))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        ("torch.set_float32_matmul_precision('high'); torch.backends.cudnn.allow_tf32 = False", 1),
        ("torch.backends.cuda.matmul.fp32_precision = 'tf32'", 3),
        ("torch.backends.cudnn.conv.fp32_precision = 'ieee'", 0),
    ],
)
def test_workers_use_tf32_where_the_program_has_allowed_it(choice: str, expected: int) -> None:
    said = subprocess.run([sys.executable, "-c", PRINT_PRECISION.format(choice)], capture_output=True, check=True)
    assert int(said.stdout) == expected


@pytest.mark.ci
def test_only_the_gradient_of_attention_runs_in_the_strict_mode(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ})
    x = torch.zeros(1, 1, 1, 1)
    modes = []

    def kernel(*_: object, **__: object) -> tuple[object, ...]:
        modes.append(torch.get_deterministic_debug_mode())
        return x, x, x

    # The CPU has no kernel of its own for the GPU's attention.
    library = torch.library.Library("aten", "IMPL")
    library.impl("_scaled_dot_product_flash_attention_backward", kernel, "CPU")
    backward = partial(torch.ops.aten._scaled_dot_product_flash_attention_backward, *8 * [x], 1, 1, 0.0, False, x, x)
    with deterministic_on(torch.device("cuda")):
        backward(scale=2.0)
        modes.append(torch.get_deterministic_debug_mode())
    backward()
    assert modes == [2, 1, 0]
