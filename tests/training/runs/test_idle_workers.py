"""`train` reports idle workers once, with the setting that would use them."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.launch.local.cluster import LocalCluster


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_server", [False, True])
def test_workers_without_a_shard_are_reported(
    has_server: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    np.savez(tmp_path / "data.npz", x=np.eye(5), y=np.arange(5.0))
    if has_server:
        with LocalCluster(2, tmp_path, tmp_path) as cluster, ps.Client(cluster.address) as client:
            cluster.wait_for_workers(client)
            ps.train("linear_regression", "data.npz", base=tmp_path, shards=1, server=cluster.address)
    else:
        ps.train("linear_regression", "data.npz", base=tmp_path, shards=1, workers=2)
    assert [message for message in caplog.messages if "idle" in message] == [
        "idle: 1 of 2 workers, because each needs its own shard; set shards=2 to use all of them"
    ]
