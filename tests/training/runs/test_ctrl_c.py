"""The first Ctrl-C ends a training and keeps the model; the second ends the program."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import sys, time
import numpy as np
import paramserver as ps

class Mean:
    is_slow = False
    def init(self, rng, batch):
        return {"m": np.zeros(1, batch.x.dtype)}
    def loss_and_grad(self, params, batch):
        if Mean.is_slow:
            print("sleeps", flush=True)
            # A signal that comes just before a sleep is handled only after it.
            for _ in range(10_000):
                time.sleep(0.01)
        error = params["m"] - batch.y
        return np.mean(error**2), {"m": 2 * error.mean(keepdims=True)}
    def predict(self, params, batch):
        return np.repeat(params["m"], batch.n)

def show(update):
    if update.step and "sleep" in sys.argv:
        Mean.is_slow = True
    elif update.step:
        print("trains", flush=True)

data = np.ones((50, 1)), np.arange(50.0)
result = ps.train(Mean(), data, workers=int(sys.argv[1]), steps=10**9, progress=show)
print(result.status, result.reason, result.steps > 0, len(result.predict(data[0][:3])), flush=True)
"""


ESTIMATOR = """
import numpy as np
import paramserver as ps

def show(update):
    if update.step:
        print("trains", flush=True)

x = np.linspace(-1, 1, 40).reshape(20, 2)
ps.Classifier(hidden=[4], epochs=1e8, workers=0, settings={"progress": show}).fit(x, x[:, 0] > 0)
print("fitted")
"""


def start(folder: Path, *arguments: str, script: str = SCRIPT) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", script, *arguments]
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.long
@pytest.mark.parametrize("workers", ["0", "2"])
def test_the_first_ctrl_c_returns_the_model_so_far(tmp_path: Path, workers: str) -> None:
    with start(tmp_path, workers) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "trains\n"
        process.send_signal(signal.SIGINT)
        out, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    assert out.splitlines()[-1] == "stopped stopped with Ctrl-C True 3"
    assert errors.startswith("Ctrl-C: training stops")
    assert len(errors.splitlines()) == 1
    assert not list(tmp_path.iterdir())


def test_the_second_ctrl_c_interrupts_the_program(tmp_path: Path) -> None:
    with start(tmp_path, "0", "sleep") as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == "sleeps\n"
        process.send_signal(signal.SIGINT)
        assert process.stderr.readline().startswith("Ctrl-C: training stops")
        process.send_signal(signal.SIGINT)
        out, errors = process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert out == ""
    assert errors.splitlines()[-1] == "KeyboardInterrupt"


@pytest.mark.long
def test_an_estimator_is_interrupted_at_once_so_that_a_search_ends(tmp_path: Path) -> None:
    pytest.importorskip("sklearn")
    with start(tmp_path, script=ESTIMATOR) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "trains\n"
        process.send_signal(signal.SIGINT)
        out, _ = process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert "fitted" not in out
