"""Every caller gets a program's tensors in the order of the `init` that created the job, and then its tables."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import connect, count

INIT = {str(number): np.full(1 + number, float(number)) for number in range(12)}
REVERSED = dict(reversed(INIT.items()))


def check(theta: Mapping[str, Any], *tables: str) -> None:
    assert list(theta) == [*INIT, *(f"{table}.{part}" for table in sorted(tables) for part in ("keys", "rows"))]
    np.testing.assert_equal({name: theta[name] for name in INIT}, INIT)


def test_every_rank_gets_the_order_of_the_first_init(address: str) -> None:
    with connect(address, "ranks", workers=3, init=INIT) as first:
        check(first.pull())
        for rank, init in ((1, None), (2, REVERSED)):
            with connect(address, "ranks", workers=3, rank=rank, init=init) as other:
                check(other.pull())
        check(ps.read(address, "ranks"))


@pytest.mark.ci
@pytest.mark.parametrize(("partitions", "names"), [(1, ""), (2, "ts")])
def test_the_order_survives_extensions_restarts_and_later_jobs(
    cluster: Cluster, tmp_path: Path, partitions: int, names: str
) -> None:
    servers = Servers(cluster, partitions, keep=True)
    address = servers.addresses
    tables = {name: ps.Table(1) for name in names}
    for steps, init in enumerate([INIT, REVERSED, None], 1):
        with connect(address, "job", init=init, tables=init and tables, steps=steps) as server:
            for _ in server.steps():
                check(server.pull())
                server.push(None)
            check(server.pull())
        if steps == 2:
            count(address, "later")
        servers.kill(0)
        check(ps.read(address, "job", timeout_s=40), *tables)
    with ps.Client(address) as client:
        check(client.pull("job", file=tmp_path / "theta.safetensors")[0], *tables)
    assert cluster.popen("-m", "paramserver.cli", "export", "job", "--server", address, "--out", "a.npz").wait(40) == 0
    with np.load(cluster.folder / "a.npz") as exported:
        check(exported, *tables)
