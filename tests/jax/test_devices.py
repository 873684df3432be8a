"""JAX in worker processes: their devices, their precision, and the same bits on a GPU."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.processes.cluster import subprocess_env

pytest.importorskip("jax", reason="needs JAX: make test-all")

# The gradient of a lookup is a scatter, which a GPU adds up in any order by default.
SCATTERS = """
import json, jax, numpy as np
from paramserver.jax import train

def loss(params, x, y):
    return ((jax.numpy.tanh(params["rows"][x].sum(1) @ params["w"]).mean(1) - y) ** 2).mean()

random = np.random.default_rng(0)
params = {"rows": jax.numpy.asarray(random.normal(0, 0.1, (50, 64))), "w": jax.numpy.eye(64)}
x = random.integers(0, 50, (8192, 8))
settings = {"steps": 40, "batch_size": 0, "shards": 4, "learning_rate": 0.01, "progress": False}
results = [train(loss, params, (x, x.mean(1) / 50), workers=workers, **settings) for workers in (0, 4)]
print(json.dumps({
    "hashes": [result.theta_sha256 for _, result in results],
    "losses": [float(loss(each, x, x.mean(1) / 50)) for each in (params, results[1][0])],
    "memory": jax.local_devices()[0].memory_stats(),
}))
"""

SETTINGS = """
import os, jax, numpy as np
from paramserver.jax import train

def loss(params, x, y):
    with open(f"seen-{os.getpid()}", "w") as file:
        memory = os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"]
        print(jax.config.jax_default_device.id, jax.config.jax_default_matmul_precision, memory, file=file)
    return ((x @ params - y) ** 2).mean()

jax.config.update("jax_default_matmul_precision", "highest")
train(loss, np.zeros(2), (np.eye(8, 2), np.ones(8)), steps=50, shards=2, workers=2, progress=False)
if os.path.exists(own := f"seen-{os.getpid()}"):
    os.remove(own)
"""


def output_of(program, folder, **variables):
    environment = subprocess_env() | variables
    environment.pop("XLA_PYTHON_CLIENT_PREALLOCATE", None)
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=folder, env=environment, capture_output=True, encoding="utf-8"
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
def test_each_worker_has_its_own_device_and_the_precision_of_the_program(tmp_path):
    output_of(SETTINGS, tmp_path, JAX_PLATFORMS="cpu", JAX_NUM_CPU_DEVICES="2")
    seen = sorted(file.read_text(encoding="utf-8").split() for file in tmp_path.glob("seen-*"))
    assert seen == [["0", "highest", "false"], ["1", "highest", "false"]]


@pytest.mark.gpu
@pytest.mark.timeout(300)
def test_five_processes_share_a_gpu_and_get_the_same_bits(tmp_path):
    if output_of("import paramserver.jax, jax; print(jax.default_backend())", tmp_path).strip() != "gpu":
        pytest.skip("needs a GPU: JAX sees none")
    outcome = json.loads(output_of(SCATTERS, tmp_path))
    assert len(set(outcome["hashes"])) == 1
    assert outcome["losses"][1] < outcome["losses"][0] / 10
    assert outcome["memory"]["peak_pool_bytes"] < outcome["memory"]["bytes_limit"] / 4
