"""A program skips a tensor by pushing None for it. The reference is Adam for each number, in plain Python."""

from __future__ import annotations

from contextlib import ExitStack

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push.arrays import Extras
from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from paramserver.wire.job.optimizer_section import OptimizerSection
from tests.support.command_line import run_cli
from tests.support.oracles.scalar_optimizers import scalar_adam
from tests.support.processes.servers import Servers

RANKS, STEPS = 2, 9
INIT = {"critic": np.ones(3), "actor": np.ones(3), "base": np.ones(2)}
ADAM = {"learning_rate": 0.1, "weight_decay": 0.1}


def gradient_of(name, step, rank):
    """The models take turns. Only rank 1 ever has a gradient for the base, and only from step 5 on."""
    is_used = {"actor": step % 3 == 2, "critic": step % 3 != 2, "base": step >= 5 and rank == 1}[name]
    return np.sin(np.arange(INIT[name].size) + 3 * step + rank) if is_used and step != 4 else None


def expected(name):
    steps = [[gradient_of(name, step, rank) for rank in range(RANKS)] for step in range(STEPS)]
    means = [sum(used) / RANKS for step in steps if (used := [each for each in step if each is not None])]
    section = OptimizerSection(name="adam", **ADAM)
    rates, numbers = [0.1] * len(means), range(1, len(means) + 1)
    return [scalar_adam(1.0, section, [*values], rates, numbers) for values in np.transpose(means)]


def train(address, name, pushes=range(RANKS * STEPS), then=lambda _: None, **settings):
    settings = {"workers": RANKS, "init": INIT, "optimizer": "adam", "steps": STEPS, **ADAM, **settings}
    with ExitStack() as stack:
        servers = [stack.enter_context(ps.connect(address, name, rank=rank, **settings)) for rank in range(RANKS)]
        loops = [server.steps() for server in servers]
        for number in pushes:
            step, rank = divmod(number, RANKS)
            assert next(loops[rank]) == step
            assert servers[rank]._position == (f"after {step - 1 - (step - 1) % 2} {rank}" if step else "")
            gradient = None if step == 4 else {name: gradient_of(name, step, rank) for name in INIT}
            servers[rank]._push(gradient, 1, None, Extras(position="" if step % 2 else f"after {step} {rank}"))
            if settings["mode"] != "sync":
                servers[rank]._source.wait_until_confirmed()
            then(number + 1)
        for loop in loops:
            assert not list(loop)


def check_result(address, job):
    for name, values in ps.read(address, job).items():
        np.testing.assert_allclose(values, expected(name), 1e-12)


@pytest.mark.parametrize("mode", ["sync", "async", "ssp"])
def test_each_tensor_counts_only_its_own_steps(address, mode):
    train(address, f"turns-{mode}", mode=mode)
    check_result(address, f"turns-{mode}")


@pytest.mark.ci
@pytest.mark.parametrize("durability", ["snapshot", "log"])
def test_counts_and_positions_survive_kills_in_the_middle_of_rounds(cluster, durability):
    servers = Servers(cluster, 2, keep=True)
    kills = {5: 1, 11: 0}

    def kill(pushes):
        if pushes in kills:
            if durability == "snapshot":
                with ps.Client(servers.addresses) as client:
                    client.checkpoint()
            servers.kill(kills[pushes])

    train(servers.addresses, "killed", then=kill, mode="async", durability=durability)
    check_result(servers.addresses, "killed")


@pytest.mark.ci
def test_counts_move_to_more_servers(cluster):
    one = cluster.server("127.0.0.1:0", "--state", str(cluster.folder / "one"))
    train(one.address, "moved", range(6 * RANKS), mode="sync", steps=6)
    backup, restored = cluster.folder / "backup", cluster.folder / "restored"
    assert run_cli("backup", str(backup), "--server", one.address) == 0
    assert run_cli("restore", str(backup), str(restored), "--servers", "2") == 0
    for number in range(2):
        (restored / f"server-{number}").rename(cluster.folder / f"state-{number}")
    two = Servers(cluster, 2, keep=True)
    train(two.addresses, "moved", range(6 * RANKS, STEPS * RANKS), mode="sync")
    check_result(two.addresses, "moved")


def test_a_missing_name_and_a_push_without_any_gradient_are_errors(address):
    with ps.connect(address, "wrong", init={"a": 1.0, "b": 1.0}, workers=1, rank=0, steps=1, weight_decay=1) as server:
        for _ in server.steps():
            with pytest.raises(ps.ModelError, match=r"lacks 'b'.*push None"):
                server.push({"a": 1.0})
            with pytest.raises(ps.ModelError, match="backward"):
                server.push({"a": None, "b": None})
            server.push({"a": 1.0, "b": None})
        assert server.pull() == pytest.approx({"a": 0.8, "b": 1.0})


def test_a_plain_grpc_client_names_the_tensors_that_it_skips(cluster):
    one = api.Tensor(values=[1.0])
    with grpc.insecure_channel(cluster.server("127.0.0.1:0", "--insecure").address) as channel:
        stub = ParameterServiceStub(channel)
        settings = '{"weight_decay": 1}'
        stub.Create(
            api.CreateRequest(name="unary", workers=1, steps=2, init={"a": one, "b": one}, settings_json=settings)
        )
        stub.Pull(api.PullRequest(name="unary", rank=0))
        for skipped in (["a", "b"], ["b", "c"], []):
            with pytest.raises(grpc.RpcError, match="but θ has"):
                stub.Push(api.PushRequest(name="unary", gradient={"a": one}, skipped=skipped))
        assert stub.Push(api.PushRequest(name="unary", gradient={"a": one}, skipped=["b"])).counted
        stub.Pull(api.PullRequest(name="unary", rank=0))
        assert stub.Push(api.PushRequest(name="unary", step=1, version=1, samples=0)).counted
        theta = stub.Pull(api.PullRequest(name="unary", rank=0)).theta
    assert {name: each.values[0] for name, each in theta.items()} == pytest.approx({"a": 0.8, "b": 1.0})
