"""Makes a mistake, follows the error's advice literally, and compares the result with a plain loop."""

from __future__ import annotations

import hashlib
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push import arrays
from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env, until
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, connect, count, total


def advised(words: str) -> Any:
    return pytest.raises(ps.ParamserverError, match=re.escape(words))


def python(*words: str, folder: Path | None = None) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *words]
    return subprocess.run(
        command, cwd=folder, env=subprocess_env(), capture_output=True, encoding="utf-8", timeout=DEADLINE_S
    )


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return hashlib.sha256(request.node.name.encode()).hexdigest()[:16]


@pytest.mark.parametrize(
    ("mistake", "advice", "remedy"),
    [
        ({"init": np.zeros(2)}, "a dict with names", {"init": {"w": np.zeros(2)}}),
        ({"init": {"w": np.zeros(2, int)}}, "Convert the values", {"init": {"w": np.zeros(2, float)}}),
        ({"dtype": "half"}, "'float32' or 'float64'", {"dtype": "float64"}),
        ({"tables": ["t"]}, '{"words": ps.Table(8)}', {"tables": {"words": ps.Table(8)}}),
        ({"tables": {"t": 8}}, "ps.Table(dim, scale)", {"tables": {"t": ps.Table(8, 0.1)}}),
        ({"rank": "auto"}, "rank=None if all have the same data", {"rank": None}),
        ({"rank": 1}, "an integer from 0 to 0", {"rank": 0}),
        ({"workers": None}, "the number of ranks", {"workers": 1}),
        ({"timeout_s": -1}, "0 or more", {"timeout_s": 0}),
        ({"name": None}, "name='line'", {"name": "line"}),
        ({"repeat": False, "rank": None}, "its own rank", {"rank": 0}),
        ({"repeat": False, "mode": "async", "max_delay": 1}, "leave one out", {"max_delay": None}),
    ],
)
def test_advice_on_connect(address: str, name: str, mistake: Any, advice: str, remedy: Any) -> None:
    with advised(advice):
        count(address, **{"name": name} | mistake)
    assert count(address, **{"name": name} | mistake | remedy) == ([0, 1, 2, 3, 4], 5)


@pytest.mark.parametrize(
    ("mistake", "advice", "remedy", "expected"),
    [
        ([ONE["w"]], "a dict with names", ONE, 5),
        ([{"W": ONE["w"]}], "It has: w", ONE, 5),
        ([{"w": -np.ones((2, 1))}], "needs (2,)", ONE, 5),
        ([{"w": -np.ones(2, "f")}], ".astype('float64')", {"w": -np.ones(2, "f").astype("float64")}, 5),
        ([ONE, 0], "call push(None)", None, 0),
    ],
)
def test_advice_on_push(address: str, name: str, mistake: Any, advice: str, remedy: Any, expected: int) -> None:
    with connect(address, name) as server:
        for _ in server.steps():
            with advised(advice):
                server.push(*mistake)
            server.push(remedy)
    assert total(address, name) == expected


@pytest.mark.parametrize(("idle", "moved"), [({"w": np.zeros(2)}, 0.5), (None, 0)], ids=["zeros", "none"])
def test_momentum_moves_theta_in_a_step_with_zeros_but_not_in_one_without_data(
    address: str, name: str, idle: Any, moved: float
) -> None:
    with connect(address, name, steps=2, momentum=0.5) as server:
        for step in server.steps():
            with advised("call push(None)"):
                server.push({"w": None})
            with advised("call push(None)"):
                next(server.steps())
            server.push(idle if step else ONE)
    assert total(address, name) == 1 + moved


def test_advice_on_the_loop(address: str, name: str) -> None:
    table = {"tables": {"t": ps.Table(1)}}
    with connect(address, name, **table) as server:
        with advised("call push once in each pass"):
            server.push(ONE)
        for _ in server.steps():
            server.push(ONE | {"t": ([7], [[-1]])})
        assert count(address, name, steps=6, **table) == ([5], 6)
        with advised("get its current rows with ps.read"):
            server.pull(rows={"t": 7})
    with advised("get θ with ps.read"):
        server.pull(rows={"t": 7})
    assert ps.read(address, name, rows={"t": 7})["t"] == 5


def test_advice_on_tables(address: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    init = {"t.keys": np.array([2**60 + 1]), "t.rows": np.array([[3.0]])}
    with advised("pass tables={'t': ps.Table(dim)}"):
        connect(address, name, init=init)
    wide = [user << 64 | 7 for user in (1, 2)]
    keys = [int(hashlib.sha256(str(key).encode()).hexdigest(), 16) % 2**64 for key in wide]
    with connect(address, name, init=init, tables={"t": ps.Table(1)}) as server:
        for _ in server.steps():
            with advised("a pair (keys, gradients)"):
                server.push({"t": -np.ones((2, 1))})
            with advised("Otherwise, hash it first"):
                server.push({"t": (wide, [[-1], [-2]])})
            server.push({"t": (keys, [[-1], [-2]])})
    keys.append(2**60 + 1)
    monkeypatch.setattr(arrays, "MAX_SELECTED_KEYS", 2)
    with advised("read them in parts"):
        ps.read(address, name, rows={"t": keys})
    assert [ps.read(address, name, rows={"t": key})["t"] for key in keys] == [5, 10, 3]


@pytest.mark.ci
def test_the_advised_command_reaches_the_jobs_own_server(address: str, name: str) -> None:
    connect(address, name, mode="async").close()
    with ps.Client(address) as client:
        client.set(name, max_delay=1)
        with advised("paramserver set") as refusal:
            connect(address, name, mode="async", repeat=False)
        until(lambda: not client.status().workers, "the worker to leave")
    done = python("-m", "paramserver.cli", *str(refusal.value).split("`")[1].split()[1:])
    assert done.returncode == 0, done.stderr
    assert count(address, name, mode="async", repeat=False)[1] == 5


@pytest.mark.ci
def test_advice_after_a_rollback(cluster: Cluster) -> None:
    servers = Servers(cluster, 1, keep=True)
    with advised("leave the `with` block and connect again"), connect(servers.addresses, "a", repeat=False) as server:
        for step in server.steps():
            if step == 2:
                servers.kill(0)
            server.push(ONE)
    assert count(servers.addresses, "a", repeat=False)[1] == 5


@pytest.mark.ci
def test_a_child_can_connect_if_it_is_spawned_or_forked_first(address: str, tmp_path: Path) -> None:
    code = f"""
from multiprocessing import get_context
import paramserver as ps
def count(name):
    with ps.connect({address!r}, name, init={{"w": [0.0]}}, workers=1, rank=0, steps=5, learning_rate=1) as server:
        for _ in server.steps():
            server.push({{"w": [-1]}})
if __name__ == "__main__":
    early = get_context("fork").Pool(1)
    count("parent")
    early.apply(count, ["early"])
    get_context("spawn").Pool(1).apply(count, ["spawned"])
    get_context("fork").Pool(1).apply(count, ["late"])
"""
    (tmp_path / "fit.py").write_text(code, encoding="utf-8")
    assert "Start it before that call, or with" in python("fit.py", folder=tmp_path).stderr
    assert total(address, "early") == total(address, "spawned") == 5


LAUNCHED = """
import os, sys, psutil
import paramserver as ps
with ps.connect(init={"w": 0.0}, steps=5, learning_rate=1, repeat=False) as server:
    for step in server.steps():
        if step == 2 and os.path.exists("crash"):
            os.remove("crash")
            [each.kill() for each in psutil.Process().parent().children() if "paramserver.server" in each.cmdline()]
        assert step < 2 or not os.path.exists("fail")
        server.push({"w": -float(sys.argv[1]) * (1 + server.rank)})
        print("pushed")
print("result", ps.read()["w"])
"""


def launch(folder: Path, words: str, code: str = LAUNCHED) -> str:
    (folder / "fit.py").write_text(code, encoding="utf-8")
    done = python("-m", "paramserver.cli", "launch", *words.split(), folder=folder)
    return done.stdout + done.stderr


@pytest.mark.ci
def test_advice_on_interrupted_runs_under_launch(tmp_path: Path) -> None:
    (tmp_path / "crash").touch()
    assert "repeat the `paramserver launch` command" in launch(tmp_path, "fit.py 1")
    (tmp_path / "fail").touch()
    launch(tmp_path, "fit.py 1")
    (tmp_path / "fail").unlink()
    output = launch(tmp_path, "fit.py 1")
    assert "continuing the saved run. To start a new run instead, add --name NEW" in output
    assert "continuing at step 2" in output
    assert "result 5.0" in output
    assert launch(tmp_path, "--name NEW fit.py 1").count("pushed") == 5


@pytest.mark.long
def test_advice_on_connect_under_launch(tmp_path: Path) -> None:
    words = "--processes 2 fit.py"
    for arguments in ("'host:1'", "rank=0, workers=1"):
        code = LAUNCHED.replace("connect(", f"connect({arguments}, ")
        assert "server.rank and server.workers" in launch(tmp_path, f"{words} 1", code)
    assert "different command-line arguments" in launch(tmp_path, f"{words} 1", 2 * LAUNCHED)
    for unit in (1, 2):
        assert f"result {5 * unit * (1 + 2) / 2}" in launch(tmp_path, f"{words} {unit}")


def test_advice_on_pytorchs_types(address: str, name: str, torch: Any) -> None:
    init = {"w": torch.zeros(2), "b": torch.zeros(2).double()}
    with advised("pass dtype='float64'"):
        connect(address, name, init=init)
    with connect(address, name, init=init, dtype="float64") as server:
        for _ in server.steps():
            with advised("convert it with .double()"):
                server.push(dict.fromkeys(init, -torch.ones(2)))
            server.push(dict.fromkeys(init, -torch.ones(2).double()))
    assert total(address, name) == 5


def new_model(torch: Any) -> Any:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 1))


def backward(torch: Any, model: Any, step: int) -> None:
    x = torch.randn(8, 2, generator=torch.Generator().manual_seed(step), dtype=model[0].weight.dtype) + 3
    model.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()


def load(torch: Any, model: Any, theta: Any) -> Any:
    model.load_state_dict({key: torch.from_numpy(values) for key, values in theta.items()}, strict=False)
    return model


@pytest.mark.parametrize("conversion", ["float", "double"])
def test_an_averaged_state_dict_keeps_its_buffers(address: str, name: str, torch: Any, conversion: str) -> None:
    plain, model, fresh = (getattr(new_model(torch), conversion)() for _ in range(3))

    def state() -> Any:
        return {key: getattr(value, conversion)() for key, value in model.state_dict().items()}

    with advised(f"call .{conversion}() on every entry"):
        connect(address, name, init=model.state_dict())
    with connect(address, name, init=state()) as server:
        for step in server.steps():
            old = server.pull()
            for each in (plain, load(torch, model, old)):
                backward(torch, each, step)
                torch.optim.SGD(each.parameters(), 0.1).step()
            server.push({key: torch.from_numpy(old[key]) - value for key, value in state().items()})
    torch.testing.assert_close(load(torch, fresh, ps.read(address, name)).state_dict(), plain.state_dict())


def test_a_workers_model_keeps_its_buffers_and_frozen_tensors(address: str, name: str, torch: Any) -> None:
    plain, model = new_model(torch), new_model(torch)
    for each in (plain, model):
        each[0].requires_grad_(False)
    with advised("load the result into a worker's model"):
        connect(address, name, init=model.state_dict())
    trained = dict(model.named_parameters())
    optimizer = torch.optim.Adam(plain.parameters(), 0.1, weight_decay=0.01)
    with connect(address, name, init=trained, optimizer="adam", learning_rate=0.1, weight_decay=0.01) as server:
        for step in server.steps():
            for each in (plain, load(torch, model, server.pull())):
                backward(torch, each, step)
            optimizer.step()
            with advised("push its .grad"):
                server.push(trained)
            server.push({key: each.grad for key, each in trained.items()})
        torch.testing.assert_close(load(torch, model, server.pull()).state_dict(), plain.state_dict())
