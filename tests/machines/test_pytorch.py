"""A PyTorch loop under a launcher gets the bits of a run on one machine, whichever machine is lost for a while."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from benchmarks.machines import Machine, Network, Process
from paramserver.wire.security.keys import RUN_VARIABLE, new_key
from tests.support.processes.cluster import subprocess_env, until

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

#: Several processes import PyTorch at once.
DEADLINE_S = 200.0

LAUNCH = sys.executable, "-m", "paramserver.cli", "launch", "--run", "run"
KEY = new_key()

#: Each rank notes its GPU. While the file `hold` exists, it waits in step 5, after its backward pass.
LOOP = """
import os, time
from pathlib import Path
import torch
from torch import nn
import paramserver.torch

assert not {"RANK", "WORLD_SIZE", "LOCAL_RANK"} & {*os.environ}
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(96, 64), batch_size=24, shuffle=True)
model = nn.Sequential(nn.Linear(64, 1024), nn.BatchNorm1d(1024), nn.ReLU(), nn.Dropout(0.2), nn.Linear(1024, 64))
with paramserver.torch.connect(model, loader, epochs=3, optimizer="adam", learning_rate=0.01) as run:
    Path(f"gpu-{run.rank}").write_text(os.environ.get("CUDA_VISIBLE_DEVICES", ""))
    for epoch in run.epochs():
        for x in run.batches():
            nn.functional.mse_loss(model(x), x).backward()
            while run.step == 5 and Path("hold").exists():
                Path(f"held-{run.rank}").touch()
                time.sleep(0.05)
            run.push()
"""


def theta_sha256(folder: Path) -> str:
    return str(json.loads((folder / "run/result.json").read_bytes())["theta_sha256"])


@pytest.fixture(scope="module")
def on_one_machine(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("local")
    (folder / "train.py").write_text(LOOP, encoding="utf-8")
    subprocess.run([*LAUNCH, "--processes", "3", "train.py"], cwd=folder, env=subprocess_env(), check=True)
    return theta_sha256(folder)


def start(folder: Path, machines: Sequence[Machine], rank: int, processes: int, env: Mapping[str, str]) -> Process:
    group = {RUN_VARIABLE: KEY, "MASTER_ADDR": machines[0].host, "WORLD_SIZE": str(len(machines)), "RANK": str(rank)}
    with (folder / "log").open("ab") as log:
        command = *LAUNCH, "--processes", processes, "train.py"
        return machines[rank].start(command, {**group, **env}, stdout=log, stderr=log)


def wait_for(launchers: Sequence[Process], folder: Path) -> None:
    assert not any(each.wait(DEADLINE_S) for each in launchers), (folder / "log").read_text()


@pytest.mark.parametrize(("fault", "repair"), [("kill", "boot"), ("power_off", "power_on")])
def test_the_bits_are_those_of_one_machine(network: Network, on_one_machine: str, fault: str, repair: str) -> None:
    folder, machines = network.folder, [network.add(mbit=20) for _ in range(3)]
    (folder / "train.py").write_text(LOOP, encoding="utf-8")
    (folder / "hold").touch()
    launchers = [start(folder, machines, rank, 1, {}) for rank in range(3)]
    until(lambda: len([*folder.glob("held-*")]) == 3, "step 5", DEADLINE_S)
    # Each machine has sent five gradients of half a megabyte.
    assert all(each.traffic().sent > 2.5e6 for each in machines[1:])
    getattr(machines[2], fault)()
    (folder / "hold").unlink()
    getattr(machines[2], repair)()
    launchers[2] = start(folder, machines, 2, 1, {})
    wait_for(launchers, folder)
    assert theta_sha256(folder) == on_one_machine


def test_each_machine_divides_its_own_gpus_among_its_ranks(network: Network) -> None:
    folder, machines = network.folder, [network.add(), network.add()]
    (folder / "train.py").write_text(LOOP, encoding="utf-8")
    hardware = [{"CUDA_VISIBLE_DEVICES": "2,3"}, {"CUDA_VISIBLE_DEVICES": "6,7"}]
    wait_for([start(folder, machines, rank, 2, hardware[rank]) for rank in range(2)], folder)
    assert [(folder / f"gpu-{rank}").read_text() for rank in range(4)] == ["2", "3", "6", "7"]
