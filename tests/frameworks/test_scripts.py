"""A script that trains on this machine trains on a server too, whose workers have a copy of its folder."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from processes.cluster import DEADLINE_S, Cluster, Control, elsewhere

torch = pytest.importorskip("torch", reason="needs PyTorch: make frameworks")
from paramserver.worker.models.frameworks.script_model import checksums  # noqa: E402
from paramserver.worker.models.frameworks.torch_module import TorchModule  # noqa: E402

#: Every process imports PyTorch, which takes seconds on a busy machine.
pytestmark = pytest.mark.timeout(300)

LAYERS = """
from torch import nn


def network(hidden):
    return nn.Sequential(nn.Linear(8, hidden), nn.BatchNorm1d(hidden), nn.ReLU(), nn.Dropout(0.2), nn.Linear(hidden, 2))
"""

SCRIPT = """
import argparse
import json
import random

import numpy as np
import torch
from layers import network
from paramserver.torch import train
from torch.utils.data import Dataset, random_split


class Noisy(Dataset):
    def __init__(self, file):
        self.file, self.labels = file, np.load(file)["y"]

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, row):
        x = torch.from_numpy(np.load(self.file)["x"][row])
        return x + 0.1 * torch.randn(8) + random.random() + np.random.rand(), self.labels[row]


def print_step(update):
    print(update.step, flush=True)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--server")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--hidden", type=int, default=4)
    parser.add_argument("--steps", type=int, default=30)
    options = parser.parse_args()
    if options.seed is not None:
        torch.manual_seed(options.seed)
    data, held_out = random_split(Noisy("data/train.npz"), [0.8, 0.2])
    net = network(options.hidden)
    where = {"server": options.server} if options.server else {"workers": 2}
    how = {"batch_size": 16, "steps": options.steps, "shards": 2, "progress": print_step}
    result = train(net, torch.nn.CrossEntropyLoss(), data, validation=held_out, **how, **where)
    print(json.dumps([result.theta_sha256, net.state_dict()["0.weight"].double().sum().item(), result.best.loss]))


if __name__ == "__main__":
    main()
"""

JAX_SCRIPT = """
import json
import sys

import numpy as np
from paramserver.jax import train


def loss(params, x, y):
    return ((x @ params["w"] - y) ** 2).mean()


x = np.load("data/train.npz")["x"]
where = {"server": sys.argv[1]} if len(sys.argv) > 1 else {"workers": 0}
params, _ = train(loss, {"w": np.zeros(8, np.float32)}, (x, x.sum(1)), steps=20, shards=2, **where)
print(json.dumps(params["w"].tolist()))
"""


class Project:
    """A folder with a script, and a copy of it on another machine, with a server and two workers."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.folder, self.copy = cluster, cluster.folder / "mine", cluster.folder / "copy"
        (self.folder / "data").mkdir(parents=True)
        (self.folder / "layers.py").write_text(LAYERS)
        (self.folder / "train.py").write_text(SCRIPT)
        rng = np.random.default_rng(0)
        x = rng.normal(size=(100, 8)).astype(np.float32)
        np.savez(self.folder / "data/train.npz", x=x, y=(x[:, 0] > 0).astype(np.int64))

    def start(self) -> Control:
        """Copy the folder, and start a server and workers that have only the copy."""
        shutil.copytree(self.folder, self.copy)
        control = self.cluster.server()
        for name in ("a", "b"):
            self.cluster.start("worker", "--server", control.address, "--name", name, "--base", str(self.copy))
        control.joined("a", "b")
        return control

    def begin(self, *arguments: str) -> subprocess.Popen[str]:
        """Start the script."""
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=elsewhere(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str) -> Any:
        """Run the script; return what it prints last, or its error."""
        out, said = self.begin(*arguments).communicate(timeout=2 * DEADLINE_S)
        return json.loads(out.splitlines()[-1]) if "Traceback" not in said else said


def wait_for_steps(script: subprocess.Popen[str]) -> None:
    """Wait until a script trains."""
    assert script.stdout is not None
    assert next(int(line) for line in script.stdout if int(line) > 20)


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    cluster = Cluster(tmp_path)
    yield Project(cluster)
    cluster.end()


def test_a_script_trains_on_other_machines_as_on_this_one_whatever_dies(project: Project) -> None:
    arguments = ("train.py", "--seed", "1", "--steps", "300")
    here = project.run(*arguments)
    control = project.start()
    script = project.begin(*arguments, "--server", control.address)
    wait_for_steps(script)
    project.cluster.processes[-1].kill()
    out, said = script.communicate(timeout=DEADLINE_S)
    assert json.loads(out.splitlines()[-1]) == here, said


def test_a_job_continues_without_its_script_and_the_module_comes_back(project: Project) -> None:
    control = project.start()
    # The random numbers have no seed, and are the same on all machines nevertheless.
    script = project.begin("-m", "train", "--hidden", "5", "--steps", "300", "--server", control.address)
    wait_for_steps(script)
    script.send_signal(signal.SIGINT)
    _, said = script.communicate(timeout=DEADLINE_S)
    way = f"paramserver.torch.load(server='{control.address}')"
    assert f"To get its parameters at any time: {way}" in said
    assert control.finish().state == "done"
    found = project.run("-c", f"import paramserver.torch; print({way}.state_dict()['0.weight'].tolist())")
    with ps.Client(control.address) as client:
        assert found == client.pull(best=True)[0]["0.weight"].tolist()


def test_what_workers_cannot_run_is_refused_by_name(project: Project) -> None:
    control = project.start()
    data = "(torch.rand(9, 8), torch.arange(9) % 2)"
    call = f"train(torch.nn.Linear(8, 2), torch.nn.CrossEntropyLoss(), {data}, steps=1, server={control.address!r})"
    begin = "import torch; from paramserver.torch import train"
    assert "this is an interactive session: save the code in a file in" in project.run("-c", f"{begin}; {call}")
    (project.folder / "twice.py").write_text(f"{begin}\n{call}\n{call}\n")
    shutil.copy(project.folder / "twice.py", project.copy)
    assert "run twice.py only up to its first call of train(), and this is call 2" in project.run("twice.py")


def test_checksums_differ_for_other_random_numbers_but_not_for_their_last_bits() -> None:
    def found(*, values: Any, seed: int = 0, dropout: float = 0.1, smoothing: float = 0.0) -> dict[str, float]:
        torch.manual_seed(seed)
        body = torch.nn.Linear(8, 400).requires_grad_(False)
        module = torch.nn.Sequential(body, torch.nn.Dropout(dropout), torch.nn.Linear(400, 2))
        model = TorchModule(module, torch.nn.CrossEntropyLoss(label_smoothing=smoothing))
        return checksums(
            {"model": model, "data": model.examples((values.astype(np.float32), np.arange(len(values)) % 2))}
        )

    def changed(other: dict[str, float]) -> set[str]:
        return {part for part, value in found(values=values).items() if abs(value - other[part]) > 0.001}

    values = np.random.default_rng(0).normal(size=(100, 8))
    assert changed(found(values=values * (1 + 1e-7))) == set()
    assert "model" in changed(found(seed=1, values=values))
    assert "data" in changed(found(values=np.random.default_rng(1).normal(size=(100, 8))))
    assert "data" in changed(found(values=values[:, ::-1]))
    assert changed(found(values=values, dropout=0.9)) == {"layers"}
    assert changed(found(values=values, smoothing=0.5)) == {"loss"}


def test_a_copy_that_differs_is_named(project: Project) -> None:
    control = project.start()
    arguments = ("train.py", "--server", control.address)
    data = project.copy / "data/train.npz"
    with np.load(data) as arrays:
        np.savez(data, x=arrays["x"] + 1, y=arrays["y"])
    assert "train.py has other data on this worker" in project.run(*arguments)
    data.unlink()
    assert "FileNotFoundError: data/train.npz (train.py, line" in project.run(*arguments)
    (project.copy / "layers.py").write_text(LAYERS.replace("0.2", "0.3"))
    assert "train.py > layers.py is not the file that was submitted" in project.run(*arguments)


def test_a_function_of_jax_trains_there_too(project: Project) -> None:
    pytest.importorskip("jax", reason="needs JAX: make frameworks")
    (project.folder / "fit.py").write_text(JAX_SCRIPT)
    here = project.run("fit.py")
    assert project.run("fit.py", project.start().address) == here
