"""A small job that prints, waits and fails when a test tells it to, and commands for the server that runs it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import numpy as np

import paramserver as ps
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.regression import FEATURES, data

STEPS = 12
RATE = 0.02

#: In its fifth step, the model waits while the file `hold` exists, and then fails if the file `fail` exists.
MODEL = """
import pathlib, time
import numpy as np

class Line:
    calls = 0

    def __init__(self, word):
        self.word = word

    def init(self, rng, batch):
        return {self.word: np.zeros(batch.x.shape[1])}

    def predict(self, params, batch):
        return batch.x @ params[self.word]

    def loss_and_grad(self, params, batch):
        self.calls += 1
        print(self.word, "call", self.calls, flush=True)
        while self.calls >= 5 and pathlib.Path(__file__).with_name("hold").exists():
            time.sleep(0.01)
        if self.calls >= 5 and pathlib.Path(__file__).with_name("fail").exists():
            raise ValueError("the model was told to fail")
        error = batch.x @ params[self.word] - batch.y
        return float(np.mean(error**2)) / 2, {self.word: batch.x.T @ error / batch.n}
""".lstrip()

JOB = """
task = {{ use = "line.py:Line", options.word = "{word}" }}
data = {{ source = "data.npz", shards = 1, batch_size = 0 }}
train = {{ steps = {steps}, dtype = "float64", mode = "{mode}" }}
optimizer = {{ name = "sgd", learning_rate = {rate}, schedule = "constant" }}
server = {{ servers = {servers}, durability = "{durability}" }}
"""


class HeldLine:
    """Servers with state directories, and a worker that has the model."""

    def __init__(self, cluster: Cluster, count: int = 1) -> None:
        self.cluster, self.folder = cluster, cluster.folder
        self._x, self._y = data(self.folder)
        (self.folder / "line.py").write_text(MODEL)
        self.hold, self.fail = self.folder / "hold", self.folder / "fail"
        self.servers = Servers(cluster, count, keep=True)
        self.servers.workers("w")
        # The cluster allows no traceback in its logs, but the worker prints one if the model fails.
        next(self.folder.glob("*-worker.log")).rename(self.folder / "worker.txt")
        self.address = self.servers.coordinator.address

    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command for the server, and return what it printed."""
        found, said = self.cluster.run("cli", *arguments, "--server", self.address)
        assert found == status, said
        return said

    def job_file(self, name: str, word: str = "w", logs_gradients: bool = False) -> str:
        """Write a job that has `word` in its settings, its output and the name of its parameters."""
        mode, durability = ("async", "log") if logs_gradients else ("sync", "snapshot")
        text = JOB.format(
            word=word, steps=STEPS, rate=RATE, servers=self.servers.count, mode=mode, durability=durability
        )
        (self.folder / f"{name}.toml").write_text(text)
        return f"{name}.toml"

    def submit(self, name: str, word: str = "w", logs_gradients: bool = False) -> None:
        self.run("train", self.job_file(name, word, logs_gradients), "--name", name, "--run", f"run-{name}", "--detach")

    def states(self) -> dict[str, str]:
        """Return the state of each job by its name."""
        with ps.Client(self.address, DEADLINE_S) as client:
            return {job.name: job.state for job in client.jobs()}

    def wait_for(self, name: str, state: str) -> None:
        until(lambda: self.states()[name] == state, f"job {name} to be {state}")

    def kill_servers(self) -> None:
        """Kill each server, and start it again."""
        for partition in range(self.servers.count):
            self.servers.kill(partition)
        self.servers.coordinator.when_open()

    def files_with(self, text: str) -> list[Path]:
        """Return the files in the state directories that contain a text."""
        files = []
        for file in self.folder.glob("state-*/**/*"):
            # A server may rename or remove a file meanwhile, as it does after each snapshot.
            with suppress(FileNotFoundError):
                if file.is_file() and text.encode() in file.read_bytes():
                    files.append(file.relative_to(self.folder))
        return files

    def check_result(self, name: str) -> None:
        """Check that a job has the result of plain gradient descent."""
        expected = np.zeros(FEATURES)
        for _ in range(STEPS):
            expected -= RATE * self._x.T @ (self._x @ expected - self._y) / len(self._y)
        self.run("export", name, "--out", f"{name}.npz")
        with np.load(self.folder / f"{name}.npz") as theta:
            np.testing.assert_allclose(theta["w"], expected, rtol=1e-12)
