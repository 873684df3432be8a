"""The example of a deep click model learns from files, and matches a plain PyTorch loop."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
metrics = pytest.importorskip("sklearn.metrics")

import paramserver as ps  # noqa: E402
from paramserver.wire.tensors.embeddings import Table, initial_rows  # noqa: E402

EXAMPLE = Path(__file__).parents[2] / "examples" / "deep_fm.py"
IDS = ["site", "user", "ad"]
COLUMNS: dict[str, Any] = {"label": "clicked", "hash": IDS, "ignore": ["request"]}
NETWORK = f"""
import runpy, torch
from paramserver.torch import Model

def network():
    return Model(lambda: runpy.run_path({str(EXAMPLE)!r})["DeepFM"](3, numbers=1), torch.nn.BCEWithLogitsLoss())
"""


def test_the_model_matches_a_plain_loop_with_a_whole_embedding(tmp_path: Path) -> None:
    example = runpy.run_path(str(EXAMPLE))
    rows = example["day_of_clicks"](0).to_pandas()[:600]
    (tmp_path / "days").mkdir()
    rows[:100].to_parquet(tmp_path / "days/1.parquet")
    rows[100:300].to_parquet(tmp_path / "days/2.parquet")
    module = example["DeepFM"](3, numbers=1)
    how: dict[str, Any] = {"optimizer": "adagrad", "learning_rate": 0.01, "epsilon": 1e-4, "batch_size": 0, "steps": 10}
    result = ps.train(module, tmp_path / "days", loss=torch.nn.BCEWithLogitsLoss(), workers=0, seed=3, **COLUMNS, **how)

    keys, codes = np.unique(np.column_stack([ps.hash_keys(name, rows[name]) for name in IDS]), return_inverse=True)
    initial = initial_rows(3, "table.weight", Table(9, 0.01 * 3**0.5), keys, np.dtype(np.float32))
    module.table = torch.nn.Embedding.from_pretrained(torch.from_numpy(initial), freeze=False)
    codes = torch.from_numpy(codes.reshape(-1, 3))
    numbers, labels = (torch.tensor(rows[name].to_numpy(np.float32)) for name in (["position"], "clicked"))
    optimizer = torch.optim.Adagrad(module.parameters(), 0.01, eps=1e-4)
    for _ in range(10):
        optimizer.zero_grad()
        torch.nn.functional.binary_cross_entropy_with_logits(
            module(codes[:300], numbers[:300]), labels[:300]
        ).backward()
        optimizer.step()
    # Most users of the second half were never trained.
    np.testing.assert_allclose(result.predict_proba(rows)[:, 1], module(codes, numbers).sigmoid().detach(), atol=1e-4)


@pytest.mark.long
def test_a_job_file_on_large_files_gives_the_same_bits_with_two_servers(tmp_path: Path) -> None:
    example = runpy.run_path(str(EXAMPLE))
    (tmp_path / "days").mkdir()
    for day in range(4):
        # The padding makes the folder large, so that each worker reads only its own files.
        padding = [np.random.default_rng([day, row]).bytes(3000) for row in range(2000)]
        rows = example["day_of_clicks"](day).to_pandas()[:2000].assign(padding=padding)
        rows.to_parquet(tmp_path / f"days/{day}.parquet")
    (tmp_path / "net.py").write_text(NETWORK, encoding="utf-8")
    data = {"source": "days", "validation": "days", **COLUMNS, "ignore": ["request", "padding"]}
    job = ps.Job.from_dict({"task": {"use": "net.py:network"}, "data": data, "train": {"epochs": 2}})
    alone = ps.train(job, base=tmp_path, workers=0)
    spread = ps.train(job, base=tmp_path, workers=2, servers=2, run=tmp_path / "run")
    assert spread.theta_sha256 == alone.theta_sha256
    scores = ps.load(tmp_path / "run", base=tmp_path).evaluate(tmp_path / "days")
    assert scores["auc"] == pytest.approx(spread.validations[-1].metrics["auc"], abs=1e-3)


@pytest.mark.long
def test_the_example_writes_good_predictions_next_to_their_ids(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, EXAMPLE, tmp_path], check=True, capture_output=True, text=True)
    assert float(re.findall(r"auc ([\d.]+)", done.stdout)[0]) > 0.8
    example = runpy.run_path(str(EXAMPLE))
    truth = example["day_of_clicks"](example["DAYS"] + 2).to_pandas()
    joined = truth.merge(pd.read_parquet(tmp_path / "predictions.parquet"), on="request")
    assert len(joined) == len(truth)
    assert metrics.roc_auc_score(joined["clicked"], joined["1"]) > 0.8
