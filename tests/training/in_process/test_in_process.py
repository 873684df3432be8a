"""Training in the calling process: `train(job, workers=0)`."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

import paramserver as ps
from tests.support.jobs import make_job

MODEL = """
import threading
import numpy as np

class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(1)}

    def loss_and_grad(self, params, batch):
        print("computed in", threading.get_ident())
        return float(params["w"][0]), {"w": params["w"] - 1}
"""


def test_the_model_runs_in_the_calling_thread(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "line.py").write_text(MODEL)
    job = make_job(task={"use": "line.py:Line"}, train={"steps": 3})
    result = ps.train(job, workers=0, base=tmp_path, run=tmp_path / "run")
    assert (result.status, result.steps, len(result.history)) == ("done", 3, 3)
    printed = capsys.readouterr().out.splitlines()
    assert printed == [f"computed in {threading.get_ident()}"] * (3 + 1) * job.data.shards, (
        "three steps and the final loss"
    )


def test_in_process_training_matches_worker_processes_bit_for_bit_even_in_a_notebook(tmp_path: Path) -> None:
    job = make_job(train={"steps": 5}, data={"shards": 2, "standardize": True})
    expected = ps.train(job, workers=2, run=tmp_path / "processes")

    async def notebook() -> ps.Result:
        return ps.train(job, workers=0, run=tmp_path / "notebook")

    for found in (ps.train(job, workers=0, run=tmp_path / "here"), asyncio.run(notebook())):
        assert found.theta_sha256 == expected.theta_sha256
        assert found.data is not None
        assert found.data.rows == 1000


def test_a_model_that_fails_ends_the_job(tmp_path: Path) -> None:
    (tmp_path / "line.py").write_text(MODEL.replace("print(", "raise ValueError("))
    with pytest.raises(ps.ModelError, match="ValueError"):
        ps.train(make_job(task={"use": "line.py:Line"}), workers=0, base=tmp_path, run=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_time_limit_and_an_interruption_end_training(tmp_path: Path) -> None:
    job = make_job(train={"steps": 10**8}, stop={"max_seconds": 0.3})
    assert "time limit" in ps.train(job, workers=0, run=tmp_path / "limit").reason

    def interrupt(_: ps.Update) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ps.train(make_job(train={"steps": 10**8}), workers=0, run=tmp_path / "interrupted", progress=interrupt)
