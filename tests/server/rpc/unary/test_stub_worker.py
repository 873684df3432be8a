"""A worker needs nothing of ours but pull_push.proto."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control
from tests.support.server.unary_job import batch, numpy_loop, regression_gradient

PROTO = Path(__file__).parents[4] / "protos/paramserver/v1/pull_push.proto"
STEPS = 200


def train_with_connect(address: str, rank: int) -> list[float]:
    settings = {"workers": 2, "steps": STEPS, "learning_rate": 0.01}
    with ps.connect(address, "line", init={"w": np.zeros(2)}, rank=rank, timeout_s=10, **settings) as server:
        for step in server.steps():
            gradient, samples = regression_gradient(server.pull()["w"], rank, step)
            server.push({"w": gradient}, samples=samples)
        return server.pull()["w"].tolist()


@pytest.mark.ci
@pytest.mark.parametrize("rank", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_worker_with_only_stubs_trains_over_tls_beside_ps_connect_with_the_bits_of_numpy(
    cluster: Cluster, control: Control, rank: int
) -> None:
    pytest.importorskip("grpc_tools", reason="grpcio-tools compiles the .proto")
    shutil.copy(PROTO, cluster.folder)
    shutil.copy(Path(__file__).with_name("stub_worker.py"), cluster.folder)
    compiler = cluster.popen("-m", "grpc_tools.protoc", "-I.", "--python_out=.", "--grpc_python_out=.", PROTO.name)
    assert compiler.wait(DEADLINE_S) == 0, cluster.logs()
    assert cluster.run("cli", "key", "--pem", "pem")[0] == 0, cluster.logs()
    xs, ys = zip(*(batch(rank, step) for step in range(STEPS)), strict=True)
    np.savez(cluster.folder / "batches.npz", x=xs, y=ys)

    worker = cluster.popen("stub_worker.py", control.address, str(rank))
    with ThreadPoolExecutor() as pool:
        ours = pool.submit(train_with_connect, control.address, 1 - rank)
        try:
            assert worker.wait(DEADLINE_S) == 0, cluster.logs()
            result = ours.result(DEADLINE_S)
        finally:
            # If the other worker has failed, ours waits for as long as the server runs.
            control.process.terminate()
            control.process.wait(DEADLINE_S)
    assert np.load(cluster.folder / "result.npy").tolist() == result == numpy_loop(STEPS, 0.01)
