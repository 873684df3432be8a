"""Federated sites keep their data. Each has a separate file and one worker, which computes one shard."""

from __future__ import annotations

import numpy as np
import pytest

from tests.processes.cluster import Cluster

ROWS = {"graz": 100, "oslo": 30}
JOB = {
    "task": {"use": "linear_regression"},
    "data": {"source": "rows.csv", "shards": 2, "sites": True, "batch_size": 0, "standardize": True},
    "train": {"steps": 60, "dtype": "float64"},
}


def test_all_rows_of_every_site_count(cluster: Cluster) -> None:
    control = cluster.server()
    for shard, (site, rows) in enumerate(ROWS.items()):
        folder = cluster.folder / site
        folder.mkdir()
        x = np.arange(rows)
        lines = [f"{site},{value},{3 * value + 10 * shard}" for value in x]
        (folder / "rows.csv").write_text("\n".join(["city,x,y", *lines]), encoding="utf-8")
        cluster.worker(control, site, "--shards", f"pinned:{shard}", "--base", str(folder))
    control.joined(*ROWS)
    control.train(JOB)
    last = control.status()
    assert last.stats.rows == 130
    assert last.samples == 60 * 130
    assert [*last.stats.categories[0].values] == ["graz", "oslo"]
    assert np.frombuffer(last.moments)[1] == pytest.approx(np.mean([*range(100), *range(30)]))


def test_a_worker_without_a_pinned_shard_cannot_serve_a_site(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.workers(control, "w0")
    control.submit(JOB)
    last = control.finish()
    assert last.state == "failed"
    assert "--shards pinned:0 to pinned:1" in last.reason
