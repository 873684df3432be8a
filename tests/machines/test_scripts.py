"""A launched script gets the same bits on any number of machines, whichever of them is lost or cannot be reached."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.machines import Machine, Network, Process
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.support.processes.cluster import until
from tests.support.scripts.runner import launch_env

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

LAYERED = Path(__file__).parents[1] / "torch/loop/layered.py"
CLI = sys.executable, "-m", "paramserver.cli"
VARIABLES = {KEY_VARIABLE: new_key(), "PYTHONPATH": launch_env()["PYTHONPATH"]}


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("alone")
    return subprocess.check_output([sys.executable, LAYERED], cwd=folder, encoding="utf-8").splitlines()[-1]


def launch(machines: list[Machine], folder: Path) -> Process:
    """Start the script on all machines, and wait until it stands in step 5, after its backward pass."""
    shutil.copy(LAYERED, folder)
    group = VARIABLES | {"WORLD_SIZE": str(len(machines)), "MASTER_ADDR": machines[0].host, "WAIT_AT": "5"}
    command = *CLI, "launch", "--processes", 1, "--run", "run", LAYERED.name
    with (folder / "log").open("wb") as log:
        started = [
            each.start(command, group | {"RANK": str(n)}, stdout=log, stderr=log) for n, each in enumerate(machines)
        ]
    until(lambda: any(folder.glob("wait-5-*")), "step 5", deadline_s=200)
    return started[0]


def finish(launcher: Process, folder: Path) -> str:
    (folder / "go-5").touch()
    assert launcher.wait(200) == 0, (folder / "log").read_text()
    return (folder / "log").read_text()


@pytest.mark.parametrize(("count", "fault"), [(2, ""), (3, ""), (3, "kill"), (3, "power_off")])
def test_the_bits_are_those_of_one_process(network: Network, alone: str, count: int, fault: str) -> None:
    machines = [network.add(mbit=20) for _ in range(count)]
    launcher = launch(machines, network.folder)
    # More than the state: each machine has sent gradients.
    assert all(each.traffic().sent > 1e6 for each in machines[1:])
    if fault:
        getattr(machines[-1], fault)()
    assert alone in finish(launcher, network.folder)


def test_two_machines_that_lose_sight_of_each_other_continue(network: Network, alone: str) -> None:
    machines = [network.add(mbit=20) for _ in range(3)]
    launcher = launch(machines, network.folder)
    machines[1].configure(f"ip route add blackhole {machines[2].host}")
    log = finish(launcher, network.folder)
    assert (alone in log, "cannot connect to it" in log, "restarted" in log) == (True, True, False), log


def test_the_status_suggests_bfloat16_if_the_links_are_the_limit(network: Network) -> None:
    machines = [network.add(mbit=5) for _ in range(2)]
    launch(machines, network.folder)
    status = machines[0].start(
        [*CLI, "status", "--server", "@run/logs/server.address"], VARIABLES, stdout=subprocess.PIPE
    )
    assert b'wire="bfloat16"' in status.communicate()[0]


#: NOISE changes the last bit of a machine's data, as another type of processor would. The loop ends when four processes
#: with different GPUs have taken part.
UNEQUAL = """
import os, torch
from pathlib import Path
from paramserver.torch import join
assert not {"RANK", "WORLD_SIZE", "LOCAL_RANK"} & {*os.environ}
rate = float(Path("rate.conf").read_text())
X = torch.arange(256.0).view(64, 4).sin()
X += float(os.environ["NOISE"]) * X.flip(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), rate)
run = join(model, optimizer)
for epoch in run.epochs(10**6):
    for step in run.steps(X.split(16)):
        for x in step:
            step.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    Path("gpu-" + os.environ["CUDA_VISIBLE_DEVICES"]).touch()
    if run.broadcast(len([*Path().glob("gpu-*")]) == 4):
        break
"""


def test_unequal_machines_divide_their_gpus_accept_rounded_data_and_notice_an_edit(network: Network) -> None:
    folder = network.folder
    machines = [network.add(), network.add()]
    hardware = [{"CUDA_VISIBLE_DEVICES": "2,3", "NOISE": "0"}, {"CUDA_VISIBLE_DEVICES": "6,7", "NOISE": "2e-7"}]
    (folder / "train.py").write_text(UNEQUAL, encoding="utf-8")

    def train(rate: str) -> str:
        (folder / "rate.conf").write_text(rate, encoding="utf-8")
        group = VARIABLES | {"WORLD_SIZE": "2", "MASTER_ADDR": machines[0].host}
        command = *CLI, "launch", "--processes", 2, "--run", "run", "train.py"
        with (folder / "log").open("wb") as log:
            launchers = [
                each.start(command, group | hardware[n] | {"RANK": str(n)}, stdout=log, stderr=log)
                for n, each in enumerate(machines)
            ]
        assert [each.wait(200) for each in launchers] == [0, 0], (folder / "log").read_text()
        return (folder / "log").read_text()

    assert "differs very slightly" in train("0.1")
    assert sorted(file.name for file in folder.glob("gpu-*")) == ["gpu-2", "gpu-3", "gpu-6", "gpu-7"]
    assert "rate.conf has changed" in train("0.2")
