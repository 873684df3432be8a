"""`RayCluster` on three Ray nodes of this machine, which are killed during training."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

ray = pytest.importorskip("ray", reason="needs Ray: make test-all")

from ray.cluster_utils import Cluster  # noqa: E402

import paramserver as ps  # noqa: E402
from tests.support.processes.gate import Gate  # noqa: E402

pytestmark = [pytest.mark.filterwarnings("default"), pytest.mark.timeout(300)]

#: Ray notices a lost node after one second instead of fifteen. The delay of the first check lets a node start.
HEALTH = {"health_check_period_ms": 500, "health_check_failure_threshold": 2}

#: The built-in name would select a recipe, and so a different problem than the subclass below.
FAST = "paramserver.tabular.models.linear:LogisticRegression"

SLOW = """
import os
import time
from pathlib import Path
from paramserver.tabular.models.linear import LogisticRegression
from tests.support.processes.gate import Gate

class Slow(LogisticRegression):
    def loss_and_grad(self, params, batch):
        Gate(Path(os.environ["GATE"])).wait(batch.place[2])
        time.sleep(0.01)
        return super().loss_and_grad(params, batch)
"""


def job(use: str) -> ps.Job:
    return ps.Job.from_dict(
        {
            "task": {"use": use},
            # A built-in model has different defaults than a custom one.
            "data": {"source": "builtin:digits/train", "shards": 4, "batch_size": 256, "standardize": True},
            "train": {"steps": 400},
            "optimizer": {"name": "sgd", "learning_rate": 0.3},
            "server": {"snapshot_every_s": 0.5},
        }
    )


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("code")
    (folder / "slow.py").write_text(SLOW)
    return folder


@pytest.fixture(scope="module")
def nodes(code: Path) -> Iterator[dict[str, Callable[[], None]]]:
    """Start a head node and two larger nodes. Yield functions that kill the latter, by their addresses."""
    small = {"object_store_memory": 80_000_000, "include_dashboard": False}
    # Ray installs its own handler, which would change how later tests end.
    sigterm_handler = signal.getsignal(signal.SIGTERM)
    # Paths of sockets must be short.
    with tempfile.TemporaryDirectory(prefix="ray-") as folder, pytest.MonkeyPatch.context() as patch:
        # Otherwise, Ray writes the cluster's address to /tmp/ray, which may not exist and which other programs read.
        patch.setenv("RAY_TMPDIR", folder)
        # By default, Ray's workers have so low a priority that other tests can keep them from starting.
        patch.setenv("RAY_worker_niceness", "0")
        head = {"node_ip_address": "127.0.0.2", "num_cpus": 2, "_system_config": HEALTH}
        cluster = Cluster(initialize_head=True, head_node_args=head | small, enable_token_auth=False)
        try:
            found = {}
            for address in ("127.0.0.3", "127.0.0.4"):
                node = cluster.add_node(node_ip_address=address, num_cpus=3, **small)
                found[address] = partial(cluster.remove_node, node, allow_graceful=False)
            # A killed process leaves its temporary files.
            variables = {"TMPDIR": folder, "GATE": str(code), "PYTHONPATH": str(Path(__file__).parents[2])}
            runtime = {"working_dir": str(code), "env_vars": variables}
            ray.init(address=cluster.address, runtime_env=runtime)
            yield found
        finally:
            ray.shutdown()
            cluster.shutdown()
            signal.signal(signal.SIGTERM, sigterm_handler)


@pytest.mark.long
def test_ray_matches_a_local_run_bit_for_bit_even_if_it_loses_nodes(
    nodes: dict[str, Callable[[], None]], code: Path, tmp_path: Path
) -> None:
    def lose_nodes(update: ps.Update) -> None:
        if left and update.step >= 300 - 100 * len(left):
            left.popitem()[1]()
            if not left:
                Gate(code).open()

    calm, left = ps.train(job(FAST), workers=0), dict(nodes)
    Gate(code).hold(399)
    with ps.RayCluster(workers=4, state=tmp_path / "state", server_per_machine=True) as cluster:
        with ps.Client(cluster) as client:
            assert len(client.status().workers) <= len(client.status().partitions) == 3
        result = ps.train(job("slow.py:Slow"), server=cluster, base=code, run=False, progress=lose_nodes)
    assert not left
    assert result.theta_sha256 == calm.theta_sha256
    with ps.RayCluster(workers=2) as cluster:
        result = ps.train(job(FAST), server=cluster, run=False)
    assert (result.theta_sha256, len(result.gradient_counts)) == (calm.theta_sha256, 1)
    with pytest.raises(ps.RequestError, match="does not run"):
        cluster()
