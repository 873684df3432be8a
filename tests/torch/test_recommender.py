"""The example of a recommendation model learns, and matches a plain PyTorch loop."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps  # noqa: E402
from paramserver.wire.tensors.embeddings import Table, initial_rows  # noqa: E402

EXAMPLE = Path(__file__).parents[2] / "examples" / "recommender.py"


def test_the_model_matches_a_plain_loop_with_whole_embeddings() -> None:
    example = runpy.run_path(str(EXAMPLE))
    pairs, stars = example["ratings"](300, 500, 20, seed=0)
    module = example["Recommender"](500, 20, 4)
    how: dict[str, Any] = {"optimizer": "adagrad", "learning_rate": 0.1, "epsilon": 1e-6, "batch_size": 0, "steps": 10}
    result = ps.train(module, (pairs, stars), loss=torch.nn.MSELoss(), workers=0, shards=2, seed=3, **how)

    for name, count in (("user", 500), ("item", 20)):
        rows = initial_rows(3, f"{name}.weight", Table(4, 0.05 * 3**0.5), np.arange(count), np.dtype(np.float32))
        setattr(module, name, torch.nn.Embedding.from_pretrained(torch.from_numpy(rows), freeze=False))
    optimizer = torch.optim.Adagrad(module.parameters(), 0.1, eps=1e-6)
    for _ in range(10):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(module(torch.from_numpy(pairs)), torch.from_numpy(stars)).backward()
        optimizer.step()
    # Half of these users were never trained.
    new, _ = example["ratings"](300, 500, 20, seed=1)
    np.testing.assert_allclose(result.predict(new), module(torch.from_numpy(new)).detach(), atol=1e-4)


@pytest.mark.long
def test_the_example_learns_almost_all_but_the_noise(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, EXAMPLE], cwd=tmp_path, check=True, capture_output=True, text=True)
    assert done.stdout.startswith("2,200 stored rows")
    assert float(re.findall(r"test rmse ([\d.]+)", done.stdout)[0]) < 0.4
