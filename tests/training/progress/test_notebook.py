"""In a notebook, a class from a cell trains in worker processes, and progress and the result are displayed."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from tests.support.jobs import make_job

MODEL = """
import time
import numpy as np
import paramserver as ps

class Mean:
    def init(self, rng, batch):
        return {"m": np.zeros(1, batch.x.dtype)}

    def loss_and_grad(self, params, batch):
        time.sleep(0.01)
        error = params["m"] - batch.y
        return np.mean(error**2), {"m": 2 * error.mean(keepdims=True)}

data = np.ones((40, 1)), np.arange(40.0)
"""


@pytest.mark.long
def test_a_cell_trains_a_notebook_class_and_shows_progress_and_the_result(tmp_path: Path) -> None:
    nbformat = pytest.importorskip("nbformat")
    nbclient = pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")
    last = "result = ps.train(Mean(), data, workers={}, steps={})\nresult"
    cells = [MODEL, last.format(0, 30), last.format(1, 3)]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "", "language": "python"}
    nbclient.NotebookClient(notebook, timeout=100, resources={"metadata": {"path": str(tmp_path)}}).execute()
    shown: list[list[Any]] = [
        [output["data"].get("text/html", "") for output in cell.outputs if "data" in output] for cell in notebook.cells
    ]
    progress, here = shown[1]
    assert "step 30/30" in progress
    assert "this process" in here
    assert re.search(r"worker-0 \(12 gradients, busy \d+% of the time\)", shown[2][-1])


@pytest.mark.long
def test_a_result_is_displayed_as_a_curve_and_a_table_and_has_a_short_repr(monkeypatch: pytest.MonkeyPatch) -> None:
    result = ps.train(make_job(data={"test": "builtin:linear"}, train={"steps": 2000}), workers=0)
    html = result._repr_html_()
    assert html.startswith("<div><img")
    assert "<th" in html
    assert "test_rmse" in html
    assert len(html) < 100_000
    assert len(repr(result)) < 200
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert result._repr_html_().startswith("<div><table")
