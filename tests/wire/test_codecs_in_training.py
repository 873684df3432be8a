"""Codecs between real processes: bytes on the wire, the effect of kills, and values out of range."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.processes.cluster import Cluster

ROWS = 120


def job(folder: Path, wire: dict[str, Any], task: str = "softmax_regression", **train: Any) -> dict[str, Any]:
    rng = np.random.default_rng(3)
    x = rng.normal(size=(ROWS, 20))
    np.savez(folder / "data.npz", x=x, y=np.argmax(x[:, :4] + 0.1 * rng.normal(size=(ROWS, 4)), axis=1))
    return {
        "task": {"use": task},
        "data": {"source": "data.npz", "shards": 4, "batch_size": 10, "batch_of": "shard"},
        "train": {"steps": 30, **train},
        "optimizer": {"learning_rate": 0.2},
        "wire": wire,
    }


@pytest.mark.long
def test_a_codec_halves_the_bytes_in_its_direction_and_changes_the_result(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.worker(control, "stream", "--transport", "stream")
    control.joined("stream")
    for wire in ({"push": "bf16"}, {"pull": "bf16"}):
        asked = job(cluster.folder, wire)
        last = control.train(asked)
        bits = control.bits()
        size = len(bits) // 4
        expected = {key: size * (2 if key in wire else 4) * 30 for key in ("push", "pull")}
        # The worker sends the sum of its four shards.
        assert last.bytes_received == expected["push"]
        # The final loss takes one more pull. If the codec rounds θ, each of the four shards also fetches the exact θ.
        assert last.bytes_sent == expected["pull"] + size * (2 + 4 * 4 if "pull" in wire else 4)
    del asked["wire"]
    control.train(asked)
    assert control.bits() != bits


ONCE = """
from pathlib import Path
import numpy as np

class Once:
    def init(self, rng, batch):
        return {"w": np.zeros(1_200_000, np.float32)}

    def loss_and_grad(self, params, batch):
        gradient = np.ones_like(params["w"])
        try:
            Path(__file__).with_name("once").unlink()
        except FileNotFoundError:
            return 1.0, {"w": gradient}
        gradient[-7] = 3.4e37
        return 1.0, {"w": gradient}
"""


@pytest.mark.long
def test_an_aborted_partial_push_changes_nothing(cluster: Cluster) -> None:
    """The value that cannot be encoded is in the third chunk. The server already has the earlier chunks."""
    (cluster.folder / "once.py").write_text(ONCE, encoding="utf-8")
    (cluster.folder / "once").touch()
    control = cluster.server()
    for name in ("one", "other"):
        cluster.worker(control, name, "--transport", "stream")
    control.joined("one", "other")
    control.submit(job(cluster.folder, {"push": "bf16"}, "once.py:Once", steps=5))
    last = control.finish()
    assert (last.state, last.version) == ("done", 5)
    assert "3.4e+38 at element 1199993 of 'w', which exceeds the range of wire.push = 'bf16'" in cluster.logs()
    assert np.unique(control.theta()["w"]).size == 1
    np.testing.assert_allclose(control.theta()["w"][0], -1.0, rtol=1e-5)


@pytest.mark.ci
def test_parameters_beyond_bf16_fail_the_job_and_say_where(cluster: Cluster) -> None:
    (cluster.folder / "grow.py").write_text(
        "import numpy as np\n"
        "class Grow:\n"
        "    def init(self, rng, batch):\n"
        "        return {'w': np.full(5, 3.395e38, np.float32)}\n"
        "    def loss_and_grad(self, params, batch):\n"
        "        return 1.0, {'w': np.array([0, 0, 0, -2e36, 0], np.float32)}\n",
        encoding="utf-8",
    )
    control = cluster.server()
    for arguments in ((), ("--transport", "stream")):
        worker = cluster.worker(control, "w", *arguments)
        control.joined("w")
        control.submit(job(cluster.folder, {"pull": "bf16"}, "grow.py:Grow"))
        last = control.finish()
        assert last.state == "failed"
        assert "parameter 'w' exceeds the range of wire.pull at element 3" in last.reason
        worker.terminate()
        worker.wait()
