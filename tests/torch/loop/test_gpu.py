"""Scripts on NVIDIA GPUs, for `make gpu`. The variants on the CPU show that the tests themselves work."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.scripts.check import check
from tests.support.scripts.runner import launch_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = pytest.mark.timeout(600)

SCRIPT = Path(__file__).with_name("on_device.py")
DEVICES = pytest.param("cuda", marks=pytest.mark.gpu), pytest.param("cpu", marks=pytest.mark.long)


def launch(folder: Path, device: str, processes: int, **variables: str) -> tuple[list[str], str]:
    """Return the digest and the accuracy that a new run ends with, and its messages."""
    folder.mkdir()
    options = "--processes", str(processes), "--shards", "2"
    command = [sys.executable, "-m", "paramserver.cli", "launch", *options, SCRIPT, device]
    done = subprocess.run(command, cwd=folder, env=launch_env() | variables, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stderr
    return done.stdout.split()[-2:], done.stderr


@pytest.mark.parametrize("device", DEVICES)
def test_the_bits_are_the_same_on_two_processes_and_after_a_kill(tmp_path: Path, device: str) -> None:
    expected, _ = launch(tmp_path / "undisturbed", device, processes=1)
    assert float(expected[1]) > 0.9
    for processes in (1, 2):
        result, messages = launch(tmp_path / str(processes), device, processes, DISTURB="die@step 20")
        assert (result, "killed by signal 9" in messages) == (expected, True), messages


@pytest.mark.parametrize("device", DEVICES)
def test_the_check_accepts_the_script(tmp_path: Path, device: str) -> None:
    status, output = check(tmp_path, SCRIPT, device)
    assert (status, "right:" in output) == (0, True), output


@pytest.mark.gpu
def test_each_process_has_its_own_gpu(tmp_path: Path) -> None:
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    launch(tmp_path / "run", "cuda", processes=2)
    assert len({file.read_text(encoding="utf-8") for file in tmp_path.glob("run/device-*")}) == 2
