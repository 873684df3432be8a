"""Ordinary projects train as in the framework's native loop, in fewer lines.

Each folder in `projects` has a script with `DistributedDataParallel` or a plain loop, and one with this package.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.processes import forked

pytest.importorskip("torch", reason="needs PyTorch: make frameworks")

PROJECTS = Path(__file__).parent / "projects"
#: The module with the function `train`, for projects whose optimizer is on the server.
ON_THE_SERVER = {"recommender": "paramserver", "flax_network": "paramserver.jax"}


def run(folder: Path, *arguments: str) -> list[str]:
    """Run a script, and return what it prints."""
    # One process of `torchrun`, which is a plain loop.
    member = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    environment = os.environ | member | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *arguments]
    ended = forked.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300)
    assert not ended.returncode, ended.stderr
    return ended.stdout.split()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("project", "tolerance"),
    [
        ("pictures", 0.03),
        ("sentences", 0.06),
        ("language_model", 0.1),
        ("recommender", 0.05),
        ("fine_tuning", 0.03),
        ("two_inputs", 0.03),
        ("variational_autoencoder", 1.0),
        ("flax_network", 0.03),
    ],
)
def test_a_project_trains_as_before_in_fewer_lines(
    project: str, tolerance: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`tolerance` is the greatest difference of the scores: accuracy or loss on the test data."""
    # The optimizers of PyTorch import its compiler.
    more = ["flax.linen"] if project == "flax_network" else ["torch._dynamo"]
    monkeypatch.setattr(forked, "LIBRARIES", (*forked.LIBRARIES, *more, "sklearn.datasets"))
    folder = shutil.copytree(PROJECTS / project, tmp_path / project)
    shutil.copy(PROJECTS / "run.py", folder)
    theirs = folder / ("ddp.py" if project != "flax_network" else "plain_loop.py")
    ours = folder / "with_paramserver.py"
    assert len(ours.read_text().splitlines()) <= len(theirs.read_text().splitlines())

    (score,) = run(folder, theirs.name)
    entry = ON_THE_SERVER.get(project, "paramserver.torch")
    same_score, digest = run(folder, "run.py", entry, "0")
    assert float(same_score) == pytest.approx(float(score), abs=tolerance)
    if project in ON_THE_SERVER:
        assert run(folder, "run.py", entry, "2") == [same_score, digest], "a killed worker has changed the result"
