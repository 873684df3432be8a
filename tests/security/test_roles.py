"""Named keys against real servers: the table of permissions, revocation, and forgeries."""

from __future__ import annotations

import json
import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from paramserver import Client, LocalCluster
from paramserver.server.rpc.permissions import PERMISSIONS, check_role
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotAllowed, RequestError
from paramserver.wire.security import certificates, keys
from paramserver.wire.security.certificates import FOREVER, TLS_NAME, Certificate
from paramserver.wire.security.named_keys import ROLES, new_named_key, read_named_key
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.processes.servers import start_servers
from tests.support.protocol import DESCRIPTORS
from tests.support.security.named_keys import STATUS, add, call, revoke, status_with, using
from tests.support.workloads.marked_model import MARKED
from tests.support.workloads.regression import data, job

METHODS = [
    f"/{service.full_name}/{method.name}"
    for file in (*DESCRIPTORS, health_pb2.DESCRIPTOR, reflection_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
]
#: Newer releases of gRPC declare this call, but do not implement it.
UNLISTED = "/grpc.health.v1.Health/List"
DENIED = grpc.StatusCode.PERMISSION_DENIED
#: How a server may answer an empty request. OUT_OF_RANGE means that it has no job with this name.
ANSWERS = "OK", "NOT_FOUND", "OUT_OF_RANGE", "INVALID_ARGUMENT", "FAILED_PRECONDITION", DENIED.name
UNSAVED = {"server": {"durability": "none"}}

#: Each process computes 20 gradients, and then waits until the test creates the file `open`.
GATED = """
import os
import time
from paramserver.tabular.models.linear import LinearRegression

class Gated(LinearRegression):
    calls = 0

    def loss_and_grad(self, params, batch):
        Gated.calls += 1
        while Gated.calls > 20 and not os.path.exists("open"):
            time.sleep(0.01)
        return super().loss_and_grad(params, batch)
"""

PRINTING_MODEL = """
from helper import ANSWER
from paramserver.tabular.models.linear import LinearRegression

class Model(LinearRegression):
    def loss_and_grad(self, params, batch):
        print("got", ANSWER)
        return super().loss_and_grad(params, batch)
"""

PRINTING_JOB = """
task = { use = "model.py:Model" }
data = { source = "builtin:linear" }
train = { steps = 2 }
"""

PROGRAM = """
import paramserver as ps

with ps.connect(init={"w": [1.0]}, steps=1, learning_rate=1.0) as server:
    for _ in server.steps():
        server.push({"w": [1.0]})
"""


def documented() -> dict[str, dict[str, bool]]:
    """Return the table of docs/security.md: for each method, whether each kind of key may call it."""
    text = (Path(__file__).parents[2] / "docs/security.md").read_text(encoding="utf-8")
    header, _, *rows = text[text.index("| calls |") :].partition("\n\n")[0].splitlines()
    columns, table = header.strip("| ").split(" | ")[1:], {}
    for row in rows:
        calls, *cells = row.strip("| ").split(" | ")
        service, *names = re.findall(r"`(\w+)`", calls)
        for name in names:
            (method,) = (each for each in METHODS if each.endswith(f".{service}/{name}"))
            table[method] = {column: cell != "no" for column, cell in zip(columns, cells, strict=True)}
    return table


@pytest.mark.long
def test_every_rpc_allows_exactly_the_roles_in_the_documented_table(cluster: Cluster) -> None:
    table = documented()
    assert table.keys() == PERMISSIONS.keys() == {*METHODS} - {UNLISTED}
    servers = start_servers(cluster, 2)
    all_keys = {role: add(servers[0], f"a-{role}", role) for role in ROLES}
    until(lambda: status_with(all_keys["admin"], servers[1].address)[0] is grpc.StatusCode.OK, "the follower's list")
    for server, missing in zip(servers, ("PartitionService", "(Worker|File|Parameter)Service"), strict=True):
        for role, key in (all_keys | {"server's key": keys.encoded_key()}).items():
            with using(key), open_channel(server.address) as channel:
                for method in (each for each in METHODS if not re.search(missing, each)):
                    code, details = call(channel, method)
                    if method.endswith("PartitionService/Read") and code is not DENIED:
                        # The follower lacks the requested copy of θ, and this code makes a client try again.
                        assert code is grpc.StatusCode.UNAVAILABLE, details
                        assert details.startswith("there is no capture 0")
                    else:
                        assert code.name in ANSWERS, (method, details)
                    if method == UNLISTED:
                        assert "no key may call" in details
                        continue
                    assert (code is not DENIED) == table[method][role], (role, method, details)
                    if code is DENIED:
                        assert re.fullmatch(rf"the key a-{role} has the role {role}, but \w+ needs the .+", details)


def test_an_rpc_that_is_missing_from_the_table_is_refused_even_to_the_servers_key() -> None:
    with pytest.raises(NotAllowed, match="no key may call"):
        check_role(None, "/paramserver.v1.ControlService/Shutdown")


@pytest.mark.long
@pytest.mark.parametrize(("transport", "count"), [("auto", 1), ("grpc", 1), ("stream", 2)])
def test_a_revoked_worker_is_disconnected_and_the_result_is_unchanged(
    cluster: Cluster, transport: str, count: int
) -> None:
    data(cluster.folder)
    (cluster.folder / "gated.py").write_text(GATED, encoding="utf-8")
    servers = start_servers(cluster, count)
    control, workers = servers[0], {}
    all_keys = {name: add(control, name, "worker") for name in ("lent", "kept")}
    for name, key in all_keys.items():
        with using(key):
            addresses = ",".join(each.address for each in servers)
            workers[name] = cluster.start("worker", "--server", addresses, "--name", name, "--transport", transport)
    control.joined(*workers)
    tables = job(task__use="gated.py:Gated", train__steps=60) | {"server": {"servers": count}}
    control.submit(tables)
    control.when(lambda status: status.version >= 3)

    revoke(control, "lent")
    until(lambda: "key lent) died: its key lent is no longer valid" in cluster.logs(), "the end of its stream")
    for server in servers:
        until(lambda at=server.address: "was revoked" in status_with(all_keys["lent"], at)[1], "the refusal")  # type: ignore[misc]
    assert control.running()
    (cluster.folder / "open").touch()
    assert workers["lent"].wait(DEADLINE_S) == 2
    assert "error: the key lent (role worker) was revoked: ask an admin for a new key" in cluster.logs()
    assert "key lent (role worker) was revoked by admin, 127.0.0.1:" in cluster.logs()
    assert control.finish().state == "done"
    disturbed = control.bits()
    control.train(tables)
    assert control.bits() == disturbed


def test_revoking_ends_the_open_streams_of_that_key_and_of_no_other(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    alice, bob = add(control, "alice", "admin"), add(control, "bob", "viewer")
    # A job without workers never ends.
    control.submit(job())
    with using(alice), Client(control.address, DEADLINE_S) as revoked, using(bob), Client(control.address) as other:
        streams = [client._control.Watch(pb.WatchRequest(), timeout=DEADLINE_S) for client in (revoked, other)]
        for stream in streams:
            next(stream)
        revoke(control, "alice")
        with pytest.raises(grpc.RpcError, match=r"the key alice \(role admin\) was revoked") as ended:
            list(streams[0])
        assert ended.value.code() is DENIED
        control.stub.Stop(pb.StopRequest(), timeout=DEADLINE_S)
        assert list(streams[1])[-1].status.state == pb.JOB_STATE_STOPPED


def test_revoking_a_key_aborts_its_running_pull(cluster: Cluster) -> None:
    data(cluster.folder)
    # Much more than gRPC and TCP can buffer.
    (cluster.folder / "wide.py").write_text(MARKED.replace("50_000", "12_000_000"), encoding="utf-8")
    (control,) = start_servers(cluster, 1)
    cluster.workers(control, "w")
    control.train(job(task__use="wide.py:Marked", data__shards=1, train__steps=1, train__dtype="float32") | UNSAVED)
    with using(add(control, "alice", "admin")), Client(control.address) as client:
        pull = client._control.Pull(pb.PullRequest(), timeout=DEADLINE_S)
        next(pull)
        revoke(control, "alice")
        with pytest.raises(grpc.RpcError, match="was revoked"):
            list(pull)


@pytest.mark.long
def test_a_members_project_runs_on_the_teams_worker_and_only_the_owner_gets_its_output(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    alice, bob, machine = add(control, "alice", "member"), add(control, "bob", "member"), add(control, "pc", "worker")
    (project := cluster.folder / "project").mkdir()
    (project / "helper.py").write_text("ANSWER = 42")
    (project / "model.py").write_text(PRINTING_MODEL)
    (project / "job.toml").write_text(PRINTING_JOB)
    (cluster.folder / "empty").mkdir()
    with using(machine):
        cluster.start("worker", "--server", control.address, "--base", "empty", "--accept-code")
    with using(alice):
        status, output = cluster.run("cli", "launch", "--server", control.address, "--name", "a", "project/job.toml")
        assert status == 0, output
        until(lambda: "got 42" in cluster.run("cli", "logs", "--server", control.address, "a")[1], "the output")
    with using(bob):
        status, output = cluster.run("cli", "logs", "--server", control.address, "a")
    assert (status, "got 42" in output, "belongs to the key alice" in output) == (2, False, True), output


def test_a_wrong_role_is_not_retried_and_is_logged_once(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    with using(add(control, "screen", "viewer")):
        status, said = cluster.run("worker", "--server", control.address)
        with Client(control.address, DEADLINE_S) as client:
            for _ in range(3):
                with pytest.raises(NotAllowed, match="Stop needs the role member or admin"):
                    client.stop()
    assert status == 2
    assert "the key screen has the role viewer, but Train needs the role worker, member or admin" in said
    assert cluster.logs().count("was refused: the key screen has the role viewer, but Stop") == 1


@pytest.mark.long
def test_keys_and_revocations_survive_a_kill_and_a_name_can_be_reused(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)

    def key(*arguments: str) -> tuple[int, str]:
        return cluster.run("cli", "key", *arguments, "--server", control.address)

    file = cluster.folder / "viewer/key"
    screen = ("add", "screen", "--role", "viewer", "--replace", "--file", str(file))
    assert key(*screen)[0] == 0
    first = file.read_text()
    (old,) = re.findall(r"^alice:member:\S+$", key("add", "alice", "--role", "member")[1], re.MULTILINE)
    assert "there is already a key alice" in key("add", "alice", "--role", "admin")[1]
    assert key("revoke", "alice") == (0, "the key alice is revoked\n")
    control.process.kill()
    control.process.wait()

    (control,) = start_servers(cluster, 1)
    listed = [(each["name"], each["role"], each["state"]) for each in json.loads(key("list", "--json")[1])["keys"]]
    assert listed == [("alice", "member", "revoked"), ("screen", "viewer", "valid")]
    assert key(*screen)[0] == 0
    assert file.read_text() == first
    assert status_with(first, control.address)[0] is grpc.StatusCode.OK
    assert status_with(add(control, "alice", "member"), control.address)[0] is grpc.StatusCode.OK
    assert "was revoked" in status_with(old, control.address)[1]

    # Another server with the same server key does not know about the revocations.
    other = cluster.server()
    assert "is not in the list of this server" in status_with(old, other.address)[1]
    with pytest.raises(grpc.RpcError, match="without --no-state"):
        add(other, "alice", "member")


@pytest.mark.long
def test_named_keys_become_invalid_with_the_servers_old_key(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(keys.KEY_VARIABLE)
    monkeypatch.setenv(keys.FILE_VARIABLE, str(cluster.folder / "key"))
    (control,) = start_servers(cluster, 1)
    old = add(control, "alice", "member")
    keys.change_key()
    cluster.controls.append(control := Control(control.address, control.process))
    new = add(control, "bob", "member")
    listed = cluster.run("cli", "key", "list", "--server", control.address)[1]
    assert re.search(r"alice +member +outdated .*\nbob +member +valid", listed)
    assert {status_with(key, control.address)[0] for key in (old, new)} == {grpc.StatusCode.OK}
    keys.old_key_file().unlink()
    assert status_with(new, control.address)[0] is grpc.StatusCode.OK
    with using(old), Client(control.address) as client, pytest.raises(RequestError, match="has made your key alice"):
        client.status()


def _shown(own: Certificate, address: str) -> grpc.StatusCode:
    credentials = grpc.ssl_channel_credentials(own.authority, own.private_key, own.certificate)
    with grpc.secure_channel(address, credentials, [("grpc.ssl_target_name_override", TLS_NAME)]) as channel:
        return call(channel, STATUS)[0]


def test_forged_keys_are_refused(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    text = add(control, "alice", "viewer")
    key, carol = read_named_key(text, ""), read_named_key(add(control, "carol", "member"), "")
    assert _shown(key.certificate, control.address) is grpc.StatusCode.OK

    for changed in (text.replace("viewer", "member", 1), text.replace("alice", "carol", 1), text[:-9]):
        with pytest.raises(RequestError, match="is incomplete or was changed"):
            read_named_key(changed, "")

    # A forger skips that check, and knows the subject of another valid key.
    server_key = keys.own_key()
    assert server_key is not None
    own, authority = certificates.issue(server_key, str(key.holder), key.secret)
    private_key = certificates._private_key(key.secret, certificates._HOLDER_PURPOSE)
    forgeries = [
        certificates.read_issued(key.secret, own.replace(str(key.holder).encode(), subject.encode()), authority)[1]
        for subject in (str(carol.holder), str(key.holder._replace(role="member")))
    ]
    self_made = read_named_key(new_named_key(os.urandom(32), carol.holder), "").certificate
    forgeries += [self_made, certificates.certificate_for(key.secret)]
    # The key holder acts as an intermediate certificate authority.
    second = certificates._private_key(os.urandom(32), certificates._HOLDER_PURPOSE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "_AUTHORITY", str(key.holder))
        below = certificates._as_pem(second, [certificates._sign(private_key, TLS_NAME, second, FOREVER)], [])
    forgeries.append(below._replace(certificate=below.certificate + key.certificate.certificate))
    for forged in forgeries:
        trusting = forged._replace(authority=key.certificate.authority)
        assert _shown(trusting, control.address) is grpc.StatusCode.UNAVAILABLE


def test_a_named_key_cannot_act_as_a_server(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    text, other = add(control, "alice", "admin"), add(control, "bob", "member")
    with using(text):
        status, said = cluster.run("server", "--listen", "127.0.0.1:0")
    assert status == 2
    assert "your key alice is a named key, which can use a server but cannot run one" in said
    own, false = read_named_key(text, "").certificate, grpc.server(ThreadPoolExecutor(1))
    port = false.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(own.private_key, own.certificate)]))
    address = f"127.0.0.1:{port}"
    false.start()
    try:
        # A client that had accepted this server would get UNIMPLEMENTED.
        for key in (other, keys.encoded_key()):
            assert status_with(key, address)[0] is grpc.StatusCode.UNAVAILABLE
    finally:
        false.stop(None).wait()


@pytest.mark.long
def test_a_user_with_only_a_named_key_can_run_local_servers(cluster: Cluster) -> None:
    (control,) = start_servers(cluster, 1)
    with using(add(control, "alice", "worker")):
        with LocalCluster(workers=1) as local, Client(local.address, DEADLINE_S) as client:
            assert client.status().state == "idle"
        (cluster.folder / "program.py").write_text(PROGRAM)
        assert cluster.run("cli", "launch", "--processes", "1", "program.py")[0] == 0, cluster.logs()
