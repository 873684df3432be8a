"""The tests that need only a second device also run without a GPU."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.cluster import subprocess_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")


@pytest.mark.ci
@pytest.mark.timeout(300)
def test_loops_and_modules_work_on_a_pretend_device(tmp_path):
    files = [Path(__file__).with_name(name) for name in ("test_loops.py", "test_modules.py")]
    options = "-m", "gpu", "-p", "no:cacheprovider", "--basetemp", tmp_path
    environment = subprocess_env() | {"PRETEND_GPU": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *files], env=environment, capture_output=True, encoding="utf-8"
    )
    assert done.returncode == 0, done.stdout
    assert "skipped" not in done.stdout.splitlines()[-1]
