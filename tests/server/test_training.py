"""Training with real processes and sockets gives the correct θ, bit for bit the same under any fault."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from tests.support.oracles.shard_rows import rows_of_shard
from tests.support.processes.cluster import DEADLINE_S, Cluster
from tests.support.workloads.regression import FEATURES, ROWS, SLOW, data, job

#: θ of 1.3 million float32 is five chunks; every worker's gradient depends on its shard.
WIDE = """
import numpy as np

class Wide:
    size = 1_300_000

    def init(self, rng, batch):
        return {"a": np.full((13, 50_000), 2, batch.x.dtype), "b": np.full(650_000, -1, batch.x.dtype)}

    def loss_and_grad(self, params, batch):
        middle = batch.x.mean(dtype=np.float64)
        grads = {name: (value - middle).astype(value.dtype) for name, value in params.items()}
        return float(sum(np.square(g, dtype=np.float64).sum() for g in grads.values())), grads
"""


@pytest.mark.long
def test_full_batch_sync_over_any_shards_is_gradient_descent_on_the_whole_data(cluster: Cluster) -> None:
    x, y = data(cluster.folder)
    control = cluster.server()
    cluster.workers(control, "w0", "w1")
    for shards in (1, 2, 3, 5):
        # The intercept starts at the mean label of the first shard.
        w, b = np.zeros(FEATURES), y[rows_of_shard(ROWS, shards, 0)].mean()
        for _ in range(100):
            residual = x @ w + b - y
            w, b = w - 0.05 * 2 * x.T @ residual / ROWS, b - 0.05 * 2 * residual.mean()
        loss = float(np.mean((x @ w + b - y) ** 2))
        last = control.train(job(data__shards=shards, data__batch_size=0, train__steps=100))
        assert last.loss == pytest.approx(loss, rel=1e-10)
        theta = control.theta()
        np.testing.assert_allclose(theta["w"], w, rtol=1e-10)
        np.testing.assert_allclose(theta["b"], b, rtol=1e-10)


def slow_job(cluster: Cluster, **changes: Any) -> dict[str, Any]:
    data(cluster.folder)
    (cluster.folder / "slow.py").write_text(SLOW, encoding="utf-8")
    # Otherwise a worker that is slow for a moment would lose its shards to the others.
    return job(task__use="slow.py:Slow", server__balance="processes", train__steps=120, **changes)


def undisturbed(cluster: Cluster, tables: dict[str, Any]) -> bytes:
    """Return the parameter bytes of a fault-free run with one worker, which then exits."""
    control = cluster.server()
    (worker,) = cluster.workers(control, "alone")
    control.train(tables | {"task": {"use": "linear_regression"}})
    worker.terminate()
    assert worker.wait(DEADLINE_S) == 0
    return control.bits()


@pytest.mark.long
def test_kill_9_of_one_of_four_workers_does_not_change_the_result(cluster: Cluster) -> None:
    tables = slow_job(cluster)
    expected = undisturbed(cluster, tables)
    control = cluster.server()
    victim, *_ = cluster.workers(control, "w0", "w1", "w2", "w3")
    cluster.gate.hold(119)
    control.submit(tables)
    held = {s.worker for s in control.when(lambda status: status.version >= 20).shards}
    assert held == {"w0", "w1", "w2", "w3"}
    victim.kill()
    victim.wait()
    after = control.when(lambda status: all(s.worker not in ("", "w0") for s in status.shards))
    assert after.version < 120, "the kill came too late to prove anything"
    cluster.gate.open()
    assert control.finish().state == "done"
    assert control.bits() == expected


@pytest.mark.long
def test_workers_reconnect_to_a_restarted_server_and_take_its_next_job(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server()
    (worker,) = cluster.workers(control, "w0")
    control.submit(job(train__steps=10**6), job_id="same-name")
    control.when(lambda status: status.version > 5)
    control.process.kill()
    control.process.wait()
    again = cluster.server(control.address)
    again.joined("w0")
    # The new server does not know the old job, so the same name can be used for a different job.
    again.submit(job(train__steps=60, train__seed=3), job_id="same-name")
    assert again.finish().state == "done"
    assert worker.poll() is None
    bits = again.bits()
    other = cluster.server()
    cluster.workers(other, "w1")
    other.train(job(train__steps=60, train__seed=3))
    assert other.bits() == bits


@pytest.mark.long
def test_parameters_larger_than_any_message_train_in_every_mode(cluster: Cluster) -> None:
    x, _ = data(cluster.folder)
    (cluster.folder / "wide.py").write_text(WIDE, encoding="utf-8")
    control = cluster.server()
    cluster.workers(control, "w0", "w1")
    for mode in ("sync", "async", "ssp"):
        control.train(
            job(
                task__use="wide.py:Wide",
                train__mode=mode,
                train__steps=12,
                train__dtype="float32",
                data__shards=2,
                data__batch_size=0,
                optimizer__learning_rate=0.5,
            )
        )
        theta = control.theta()
        assert theta["a"].shape == (13, 50_000)
        middle = x.mean()
        if mode == "sync":
            factor = 0.5**12
            np.testing.assert_allclose(theta["a"], middle + (2 - middle) * factor, rtol=1e-4)
            np.testing.assert_allclose(theta["b"], middle + (-1 - middle) * factor, rtol=1e-4)
        else:
            np.testing.assert_allclose(theta["a"], middle, atol=0.15)
        # All elements changed alike, so no chunk was skipped, duplicated or swapped.
        assert len(np.unique(theta["a"])) == len(np.unique(theta["b"])) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("transport", ["shm", "stream"])
def test_a_task_that_breaks_its_contract_fails_the_job_with_the_reason(cluster: Cluster, transport: str) -> None:
    """With shared memory, the server detects the fault first."""
    data(cluster.folder)
    (cluster.folder / "bad.py").write_text(
        "import numpy as np\n"
        "class Bad:\n"
        "    def init(self, rng, batch): return {'w': np.zeros(3, batch.x.dtype)}\n"
        "    def loss_and_grad(self, params, batch):\n"
        "        return 1.0, {'w': 0 * params['w'] + (np.nan if params['w'].any() else 1)}\n",
        encoding="utf-8",
    )
    control = cluster.server()
    cluster.worker(control, "w0", "--transport", transport)
    control.joined("w0")
    control.submit(job(task__use="bad.py:Bad"))
    last = control.finish()
    assert last.state == "failed"
    assert "worker w0" in last.reason
    assert "step 1" in last.reason
    # The reason comes from the worker, which does not keep pushing until the server rejects it.
    assert "gradient 'w' holds nan" in last.reason
    assert "bad pushes" not in last.reason
    assert last.version == 1
    # No partial state is left, so the next job trains.
    control.train(job(train__steps=5))


def test_training_works_over_a_unix_socket(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server(f"unix:{cluster.folder}/socket")
    assert control.address == f"unix:{cluster.folder}/socket"
    cluster.workers(control, "w0")
    control.train(job(train__steps=5))
