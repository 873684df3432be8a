"""The training loop in docs/extending.md works on the job that is named below it, and ends with this job."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, Cluster

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_the_loop_ends_with_its_job(cluster: Cluster) -> None:
    text = (ROOT / "docs/extending.md").read_text(encoding="utf-8")
    found = re.search(r"## Your own training loop.*?```python\n(.*?)```.*?paramserver train (\S+)", text, re.DOTALL)
    assert found is not None
    code, job = found.groups()
    control = cluster.server()
    loop = cluster.popen("-c", code.replace("127.0.0.1:50051", control.address))
    last = ps.train(ps.Job.from_toml(ROOT / job), server=control.address)
    # The data is y = 2x + 1, with noise of deviation 0.1.
    assert [last.theta["w"].item(), last.theta["b"].item()] == pytest.approx([2, 1], abs=0.05)
    assert last.loss == pytest.approx(0.01, rel=0.3)
    assert loop.wait(DEADLINE_S) == 0
    assert last.reason in cluster.logs()
    # The values that the page states.
    assert f"prints `{last.reason}`" in text
