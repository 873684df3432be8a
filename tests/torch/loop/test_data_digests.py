"""Data that differs only by rounding is accepted with a warning. Any other difference is not."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.scripts.runner import launch_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from paramserver.torch.loop.data.digests import data_digest, is_same_data  # noqa: E402

X = torch.randn(300, 200, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(300)


def changed(values: Any, place: tuple[int, int], value: float) -> Any:
    result = values.clone()
    result[place] = value
    return result


@pytest.mark.parametrize(
    "convert",
    [
        lambda x: x,
        lambda x: x.double(),
        lambda x: (1.001 * x).bfloat16() if x is X else changed((1.001 * X).bfloat16(), (0, 0), 1.008 * X[0, 0]),
        lambda x: x.numpy(),
        lambda x: x[0].tolist(),
        lambda x: {"rows": [*x], "missing": changed(x, (0, 0), np.nan), "none": x[:0], "zeros": 0 * x.abs()},
    ],
    ids=["float32", "float64", "bfloat16", "array", "numbers", "nested"],
)
def test_other_last_bits_give_a_warning(convert: Any, caplog: pytest.LogCaptureFixture) -> None:
    first, same, rounded = (data_digest([convert(x), LABELS]) for x in (X, X, X.nextafter(X + 1)))
    assert (is_same_data(first, same), caplog.text) == (True, "")
    assert is_same_data(first, rounded)
    assert "another type of CPU" in caplog.text


@pytest.mark.parametrize(
    "other",
    [
        [changed(X, (299, 199), X[299, 199] + 1), LABELS],
        [X.flip(0), LABELS],
        [1.001 * X, LABELS],
        [X + 0.01, LABELS],
        [-X, LABELS],
        [0 * X, LABELS],
        [X.view(200, 300), LABELS],
        [X, LABELS.flip(0)],
        [LABELS],
    ],
    ids=["one value", "order", "scale", "shift", "sign", "zeros", "shape", "labels", "no floats"],
)
def test_other_values_are_other_data(other: Any) -> None:
    assert not is_same_data(data_digest([X, LABELS]), data_digest(other))


def test_a_column_of_timestamps_hides_no_difference_in_the_others() -> None:
    first, rounded, other = (
        data_digest(torch.cat([torch.full((300, 1), 1.7e9), x], 1)) for x in (X, X.nextafter(X + 1), X.flip(0))
    )
    assert (is_same_data(first, rounded), is_same_data(first, other)) == (True, False)


#: NOISE lists the last bit of each process's data, as another type of processor would change it.
SCRIPT = """
import os, torch
from paramserver.torch import Variables, join
from torch.utils.data import DataLoader
X = torch.arange(256.0).view(64, 4).sin()
X += float(os.environ["NOISE"].split()[int(os.environ["PARAMSERVER_LOCAL_RANK"])]) * X.flip(0)
data = DataLoader(X, 16) if os.environ["SOURCE"] == "loader" else X.split(16)
model, totals = torch.nn.Linear(4, 1), Variables(rows=0)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = join(model, optimizer, totals)
for epoch in run.epochs(2):
    for step in run.steps(data):
        for x in step:
            step.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    for x in run.divide(data):
        run.add(totals, rows=len(x))
"""


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("source", ["loader", "list"])
def test_processes_and_later_starts_accept_rounded_data_only(tmp_path: Path, source: str) -> None:
    (tmp_path / "train.py").write_text(SCRIPT, encoding="utf-8")

    def launch(noise: str, *options: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "2", *options, "train.py"]
        environment = launch_env() | {"NOISE": noise, "SOURCE": source}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, encoding="utf-8")
        return done.returncode, done.stderr

    status, errors = launch("0 2e-7")
    assert (status, "differs very slightly" in errors, "other data" in errors) == (0, True, False), errors
    status, errors = launch("3e-7 3e-7")
    assert (status, "differs very slightly" in errors, "nothing is trained" in errors) == (0, True, True), errors
    _, errors = launch("0 0.1", "--name", "other")
    assert "other data than the run" in errors or "different batches" in errors, errors
