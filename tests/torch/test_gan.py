"""The example of a GAN trains on real processes, with a learning rate for each of its networks."""

from __future__ import annotations

import runpy
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, Cluster

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.long
def test_a_gan_needs_only_initial_parameters_and_a_loop(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        control = cluster.server()
        options = "--server", control.address, "--steps", "3"
        loops = [cluster.popen(str(EXAMPLES / "gan.py"), str(rank), *options) for rank in range(2)]
        assert [loop.wait(2 * DEADLINE_S) for loop in loops] == [0, 0], cluster.logs()
        status, theta = control.status(), ps.read(control.address, "gan")
    finally:
        cluster.end()
    assert (status.state, status.version) == ("done", 3)
    first = runpy.run_path(str(EXAMPLES / "gan.py"))["both"].state_dict()
    change = {name: np.abs(theta[name] - values.numpy()).max() for name, values in first.items()}
    # A step of Adam is about as long as the learning rate, if the gradient keeps its sign.
    for network, rate in (("generator", 0.0005), ("discriminator", 0.001)):
        longest = max(value for name, value in change.items() if name.startswith(network))
        assert longest == pytest.approx(3 * rate, rel=0.1), network
