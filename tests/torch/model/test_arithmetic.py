"""PyTorch adds its own arithmetic to a worker's hash, and a GPU gets deterministic algorithms."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import numpy as np
import pytest

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import torch

import paramserver as ps
from paramserver.torch.model import module as torch_module
from paramserver.torch.model.arithmetic import enable_determinism, sample
from paramserver.worker.arithmetic import describe_platform

CPU = torch.device("cpu")
X, Y = np.ones((8, 3), np.float32), np.ones((8, 1), np.float32)

PRINT_HASH = """
import torch
from paramserver.torch.model.arithmetic import sample
from paramserver.worker.arithmetic import describe_platform
print(describe_platform().arithmetic, describe_platform(sample(torch.device("cpu"))).arithmetic)
"""


@pytest.fixture
def _restored_settings(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Setting it first makes the fixture remove it afterwards.
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG")
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    yield
    torch.use_deterministic_algorithms(False)
    torch.utils.deterministic.fill_uninitialized_memory = True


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


@pytest.mark.usefixtures("_restored_settings")
def test_only_a_gpu_changes_the_settings_of_pytorch() -> None:
    enable_determinism(CPU)
    assert not torch.are_deterministic_algorithms_enabled()
    enable_determinism(torch.device("cuda"))
    assert torch.are_deterministic_algorithms_enabled()
    assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert (torch.backends.cudnn.benchmark, os.environ["CUBLAS_WORKSPACE_CONFIG"]) == (False, ":4096:8")


def test_a_module_requests_determinism(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[object] = []
    monkeypatch.setattr(torch_module, "enable_determinism", asked.append)
    ps.train(torch.nn.Linear(3, 1), (X, Y), loss=torch.nn.MSELoss(), steps=2, workers=0)
    assert asked[:1] == [CPU]
