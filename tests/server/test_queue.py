"""Several users share a server. Their jobs run in order, even across a crash, and each user gets their own model."""

from __future__ import annotations

import json
import re
import signal
from functools import partial
from pathlib import Path

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.training.client import RunClient
from tests.support.processes.cluster import DEADLINE_S, Array, Cluster, Control, until
from tests.support.processes.servers import Servers
from tests.support.security.named_keys import add, using
from tests.support.workloads.regression import FEATURES, data

STEPS = 30

#: After ten gradients, the model waits while the file `hold` exists.
MODEL = """
import pathlib, time
import numpy as np

class Line:
    calls = 0

    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1])}

    def predict(self, params, batch):
        return batch.x @ params["w"]

    def loss_and_grad(self, params, batch):
        self.calls += 1
        while self.calls > 10 and pathlib.Path(__file__).with_name("hold").exists():
            time.sleep(0.01)
        error = batch.x @ params["w"] - batch.y
        return float(np.mean(error**2)) / 2, {"w": batch.x.T @ error / batch.n}
""".lstrip()

JOB = """
task = {{ use = "line.py:Line" }}
data = {{ source = "data.npz", shards = 2, batch_size = 0 }}
train = {{ steps = {steps}, dtype = "float64" }}
optimizer = {{ name = "sgd", learning_rate = {rate}, schedule = "constant" }}
server = {{ servers = {servers} }}
"""


class Team:
    """A folder with a model and data, in which several users run commands."""

    def __init__(self, cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster, self.folder, self._monkeypatch = cluster, cluster.folder, monkeypatch
        self.x, self.y = data(self.folder)
        (self.folder / "line.py").write_text(MODEL)
        self.hold = self.folder / "hold"
        self.hold.touch()
        self.address = ""

    def serve(self, *options: str) -> Control:
        """Start the server, at its earlier address if it had one."""
        control = self.cluster.server(self.address or "127.0.0.1:0", "--state", "state", *options)
        self.address = control.address
        return control

    def job_file(self, rate: float, steps: int = STEPS, servers: int = 1) -> Path:
        file = self.folder / f"rate-{rate}-{steps}.toml"
        file.write_text(JOB.format(rate=rate, steps=steps, servers=servers))
        return file

    def job(self, rate: float, steps: int = STEPS, servers: int = 1) -> ps.Job:
        return ps.Job.from_toml(self.job_file(rate, steps, servers))

    def run(self, user: str, *arguments: str, status: int = 0) -> str:
        """Run a command as a user, and return what it printed."""
        self._monkeypatch.setenv("LOGNAME", user)
        found, said = self.cluster.run("cli", *arguments, "--server", self.address)
        assert found == status, said
        return said

    def descent(self, rate: float, steps: int = STEPS) -> Array:
        """Return the result of plain gradient descent."""
        w = np.zeros(FEATURES)
        for _ in range(steps):
            w -= rate * self.x.T @ (self.x @ w - self.y) / len(self.y)
        return w


@pytest.fixture
def team(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Team:
    return Team(cluster, monkeypatch)


def states(client: ps.Client) -> list[tuple[str, str]]:
    return [(job.name, job.state) for job in client.jobs()]


def is_held(client: ps.Client) -> bool:
    return client.status().version == 5


@pytest.mark.long
def test_simultaneous_jobs_finish_in_order_across_a_crash_and_each_owner_gets_their_model(team: Team) -> None:
    server, rates = team.serve(), {"alice": 0.01, "bob": 0.02, "carol": 0.03}
    team.cluster.workers(server, "w")
    keys, submitting = {name: add(server, name, "member") for name in rates}, []
    for name, rate in rates.items():
        with using(keys[name]):
            command = "train", str(team.job_file(rate)), "--server", team.address, "--name", name, "--detach"
            submitting.append(team.cluster.start("cli", *command))
    assert [process.wait(DEADLINE_S) for process in submitting] == [0, 0, 0], team.cluster.logs()
    with ps.Client(team.address, DEADLINE_S) as client:
        until(lambda: is_held(client), "the first job to train")
        order = [name for name, _ in states(client)]
        assert states(client) == [*zip(order, ("train", "waiting", "waiting"), strict=True)]
        server.process.kill()
        server.process.wait(DEADLINE_S)
        team.hold.unlink()
        team.serve()
        until(lambda: states(client) == [(name, "done") for name in order], "all jobs to end")
    assert re.findall(r"job (\w+) \(\w+\) is done", team.cluster.logs()) == order
    for name, rate in rates.items():
        with using(keys[name]):
            model = ps.load(name, server=team.address, base=team.folder)
        np.testing.assert_allclose(model.theta["w"], team.descent(rate), rtol=1e-12)
    assert not [*(team.folder / "state").glob("waiting-*")]


def test_a_member_can_see_but_neither_read_nor_change_the_job_of_another_key(team: Team) -> None:
    server = team.serve()
    team.cluster.workers(server, "w")
    alice, bob = (add(server, name, "member") for name in ("alice", "bob"))
    job = team.job(0.01)
    with using(alice), ps.Client(team.address, DEADLINE_S) as client:
        ids = [client.submit(job, name=name) for name in ("running", "waiting")]
        until(lambda: is_held(client), "the first job to train")
    with using(bob), RunClient(team.address, DEADLINE_S) as client:
        for name in ("", *ids, "running", "waiting"):
            client.follow(name)
            calls = [client.stop, client.pull, client.checkpoint, partial(client.set, learning_rate=0.5)]
            calls += [partial(client.resume, name), partial(client.resume, name, settings=job)] if name else []
            calls += [partial(client.submit, job, job_id=name)] if name in ids else []
            for action in calls:
                with pytest.raises(ps.NotAllowed, match="belongs to the key alice, and yours is bob"):
                    action()
            with pytest.raises(grpc.RpcError, match="belongs to the key alice"):
                next(client.read_snapshot(name))
        assert [(job.key, job.state) for job in client.jobs()] == [("alice", "train"), ("alice", "waiting")]
    team.hold.unlink()


@pytest.mark.long
def test_a_detached_job_is_listed_watched_exported_and_fetched_by_the_same_command(team: Team) -> None:
    team.cluster.workers(team.serve(), "w")
    first, second = (["train", str(team.job_file(rate))] for rate in (0.01, 0.02))
    assert "job Line is running" in team.run("alice", *first, "--detach")
    for _ in range(2):
        said = team.run("bob", *second, "--detach", "--name", "<b>mine</b>")
        assert re.search(r"job <b>mine</b> is waiting: job Line of alice@\S+ is running, at step .*; it is next", said)
    listed = team.run("carol", "jobs").splitlines()[1:]
    assert [re.match(r"(\S+) +(\w+)@.* (running|waiting) ", line).groups() for line in listed] == [  # type: ignore[union-attr]
        ("Line", "alice", "running"),
        ("<b>mine</b>", "bob", "waiting"),
    ]
    assert "is waiting for its turn" in team.run("bob", "export", "<b>mine</b>", "--out", "x.npz", status=2)
    team.hold.unlink()
    assert json.loads(team.run("bob", "watch", "<b>mine</b>", "--json").splitlines()[-1])["state"] == "done"

    assert "belongs to bob@" in team.run("alice", "export", "--out", "theta.npz", status=2)
    assert "did you mean 'Line'?" in team.run("alice", "export", "Lime", "--out", "theta.npz", status=1)
    assert "job Line is done" in team.run("alice", "export", "Line", "--out", "theta.npz")
    with np.load(team.folder / "theta.npz") as exported:
        np.testing.assert_allclose(exported["w"], team.descent(0.01), rtol=1e-12)
    assert "--base" in team.run("alice", "predict", "Line", "data.npz", status=2)
    predicted = team.run("alice", "predict", "Line", "data.npz", "--base", ".").split()
    np.testing.assert_allclose([*map(float, predicted)], team.x @ team.descent(0.01), rtol=1e-9)
    run = json.loads(team.run("alice", *first, "--json").splitlines()[-1])["run"]
    np.testing.assert_allclose(ps.load(team.folder / run, base=team.folder).theta["w"], team.descent(0.01), rtol=1e-12)
    assert len(json.loads(team.run("carol", "jobs", "--json"))["jobs"]) == 2


@pytest.mark.long
def test_a_colleagues_job_is_stopped_only_by_name_and_continues_after_the_waiting_jobs(team: Team) -> None:
    team.cluster.workers(team.serve(), "w")
    team.run("alice", "train", str(team.job_file(0.01)), "--detach", "--name", "first")
    team.run("bob", "train", str(team.job_file(0.02)), "--detach", "--name", "second")
    with ps.Client(team.address, DEADLINE_S) as client:
        until(lambda: is_held(client), "the first job to train")
        for command in (["stop"], ["set", "--learning-rate", "0.5"]):
            said = team.run("bob", *command, status=2)
            assert re.search(f"belongs to somebody else .alice@.*name it: paramserver {command[0]} first", said)
        assert states(client) == [("first", "train"), ("second", "waiting")]
        team.run("bob", "stop", "second")
        assert "job second is waiting" in team.run("bob", "resume", "second")
        team.run("bob", "stop", "first")
        assert "job first is waiting: job second of bob@" in team.run("alice", "resume", "first")
        assert [name for name, _ in states(client)] == ["second", "first"]
        team.hold.unlink()
        until(lambda: states(client) == [("second", "done"), ("first", "done")], "both jobs to end")
        assert client.status("first").submitted_by.startswith("alice@")
        np.testing.assert_allclose(client.result("first")[1]["w"], team.descent(0.01), rtol=1e-12)
    assert re.search(r"job first \(\w+\) has started at version 5\n", team.cluster.logs())


@pytest.mark.long
def test_ctrl_c_removes_a_waiting_job_from_the_queue_and_the_same_command_submits_it_again(team: Team) -> None:
    team.cluster.workers(team.serve(), "w")
    command = ["train", str(team.job_file(0.02)), "--run", "run", "--name", "mine"]
    with ps.Client(team.address, DEADLINE_S) as client:
        client.submit(team.job(0.01), name="other")
        until(lambda: is_held(client), "the first job to train")
        waiting = team.cluster.start("cli", *command, "--server", team.address)
        until(lambda: "job mine waits for its turn: job other of " in team.cluster.logs(), "the client to wait")
        waiting.send_signal(signal.SIGINT)
        assert waiting.wait(DEADLINE_S) == 130
        assert states(client) == [("mine", "stopped"), ("other", "train")]
        team.hold.unlink()
        team.run("alice", *command)
        assert states(client) == [("other", "done"), ("mine", "done")]
    np.testing.assert_allclose(
        ps.load(team.folder / "run", base=team.folder).theta["w"], team.descent(0.02), rtol=1e-12
    )


@pytest.mark.long
def test_a_job_of_two_servers_waits_with_both_parts_of_its_parameters(team: Team) -> None:
    servers = Servers(team.cluster, 2, keep=True)
    servers.workers("w")
    address = servers.coordinator.address
    with ps.Client(address, DEADLINE_S) as client, ps.Client(address, DEADLINE_S) as other:
        job_id = client.submit(team.job(0.01, 3, servers=2))
        assert [*client.watch()][-1].state == "done"
        client.pull()
        other.submit(team.job(0.02, servers=2))
        until(lambda: is_held(other), "the other job to train")
        assert client.resume(job_id, settings=team.job(0.01, servers=2))
        assert states(client) == [("Line-2", "train"), ("Line", "waiting")]
        for partition in (0, 1):
            servers.controls[partition].process.kill()
            servers.controls[partition].process.wait(DEADLINE_S)
        team.hold.unlink()
        for partition in (1, 0):
            servers.start(partition)
        assert [*client.watch()][-1].state == "done"
        np.testing.assert_allclose(client.pull()[0]["w"], team.descent(0.01), rtol=1e-12)
        np.testing.assert_allclose(other.pull()[0]["w"], team.descent(0.02), rtol=1e-12)
    assert re.search(r"job Line \(\w+\) has started at version 3\n", team.cluster.logs())


def test_detaching_from_a_server_without_a_state_directory_warns_that_the_result_can_be_lost(team: Team) -> None:
    team.address = team.cluster.server().address
    assert "the result will be lost when the next job starts" in team.run(
        "alice", "train", str(team.job_file(0.01)), "--detach"
    )


def test_status_and_jobs_name_the_key_whatever_user_its_client_claims(team: Team) -> None:
    server = team.serve()
    with using(add(server, "mallory", "member")):
        for name, rate in (("running", 0.01), ("waiting", 0.02)):
            team.run("alice", "train", str(team.job_file(rate)), "--name", name, "--detach")
    for name in ("running", "waiting"):
        assert "submitted by key mallory (alice@" in team.run("bob", "status", "--verbose", name)
        assert json.loads(team.run("bob", "status", name, "--json"))["key"] == "mallory"
    assert team.run("bob", "jobs").count("mallory") == 2
