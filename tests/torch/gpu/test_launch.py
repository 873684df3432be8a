"""`make gpu`: a PyTorch loop under `paramserver launch`, and `ps.train(module)`, on NVIDIA GPUs.

The variants on the CPU show which GPU each process would get on a machine with two.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.processes.cluster import subprocess_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = pytest.mark.timeout(600)

PROGRAM = Path(__file__).with_name("on_device.py")
KINDS = "loop", "module"
DEVICES = pytest.param("cuda", marks=pytest.mark.gpu), pytest.param("cpu", marks=pytest.mark.long)


@pytest.fixture(params=DEVICES)
def device(request: pytest.FixtureRequest) -> str:
    if request.param == "cuda":
        request.getfixturevalue("cuda")
    return request.param


class Outcome(NamedTuple):
    digest: str
    accuracy: float


def train(folder: Path, kind: str, device: str) -> Outcome:
    """Train with two processes, and return the result, on which all ranks must agree."""
    launcher = ["-m", "paramserver.cli", "launch", "--processes", "2"] if kind == "loop" else []
    # On the CPU, two GPUs are named but never opened.
    environment = subprocess_env() | ({"CUDA_VISIBLE_DEVICES": "4,5"} if device == "cpu" else {})
    command = [sys.executable, *launcher, PROGRAM, kind, device]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stderr
    (result,) = {line for line in done.stdout.splitlines() if line.startswith("result ")}
    _, digest, accuracy = result.split()
    return Outcome(digest, float(accuracy))


@pytest.mark.parametrize("kind", KINDS)
def test_the_bits_are_the_same_after_a_kill(tmp_path: Path, kind: str, device: str) -> None:
    expected = train(tmp_path, kind, device)
    assert expected.accuracy > 0.9
    disturbed = tmp_path / "disturbed"
    disturbed.mkdir()
    (disturbed / "trap").touch()
    assert train(disturbed, kind, device) == expected
    assert (disturbed / "trapped").exists()


@pytest.mark.parametrize("kind", KINDS)
def test_each_process_has_its_own_gpu(tmp_path: Path, kind: str, device: str) -> None:
    if device == "cuda" and torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    train(tmp_path, kind, device)
    names = [file.read_text(encoding="utf-8") for file in tmp_path.glob("device-*")]
    assert len(names) == len(set(names)) == 2
