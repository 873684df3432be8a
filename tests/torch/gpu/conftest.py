"""Fixtures for the tests on a GPU. With PRETEND_GPU=1, `device` is the one of `pretend.py`."""

from __future__ import annotations

import os

import pytest

from tests.support.processes.shared_server import address, job, shared_address  # noqa: F401


@pytest.fixture
def cuda():
    """A real GPU."""
    torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    if not torch.cuda.is_available():
        pytest.skip("needs an NVIDIA GPU: PyTorch sees none")
    return torch.device("cuda", 0)


@pytest.fixture
def device(request):
    """A device other than the CPU."""
    if not os.environ.get("PRETEND_GPU"):
        return request.getfixturevalue("cuda")
    from tests.torch.gpu.pretend import DEVICE

    return DEVICE
