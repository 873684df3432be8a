"""Several local servers give the same result as one."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from paramserver import train
from paramserver.snapshots.files import newest_snapshots
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job

JOB = {
    "task": {"use": "linear_regression"},
    "data": {"source": "builtin:linear", "batch_size": 32},
    "train": {"steps": 60},
    "server": {"snapshot_every_s": 0.05},
}


def test_zero_servers_are_refused(tmp_path: Path) -> None:
    job = Job.from_dict(JOB)
    with pytest.raises(RequestError, match="servers is 0, allowed are 1 and more"):
        train(job, servers=0, run=tmp_path / "none")


@pytest.mark.long
def test_a_run_resumes_on_any_number_of_servers_with_identical_parameters(tmp_path: Path) -> None:
    def trained(steps: int, **settings: Any) -> Any:
        return train("linear_regression", "builtin:linear", batch_size=32, optimizer="adam", steps=steps, **settings)

    run = tmp_path / "run"
    trained(10, workers=0, run=run)
    for steps, servers in ((20, 3), (30, 2)):
        result = trained(steps, workers=1, servers=servers, run=run)
        assert sum(result.gradient_counts.values()) == 10 * result.job.data.shards, "only the further steps"
        assert len(newest_snapshots(run / "state")) == servers
    assert trained(40, workers=0, run=run).theta_sha256 == trained(40, workers=0, run=False).theta_sha256
