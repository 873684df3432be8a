"""Each named key has its own limits, a member's workers get only that member's jobs, and an old server key ends."""

from __future__ import annotations

import queue
import threading
from collections.abc import Iterator
from typing import Any

import grpc
import psutil
import pytest

from paramserver import Client
from paramserver.server.rpc.permissions import PERMISSIONS
from paramserver.training.client import RunClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire import limits
from paramserver.wire.errors import JobFailed
from paramserver.wire.security import certificates, keys
from paramserver.wire.transport.features import PROTOCOL
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.processes.gate import slow_model
from tests.support.processes.raw_worker import RawWorker
from tests.support.processes.servers import changed_server, start_servers
from tests.support.security.members import connect, files, has_result, members, upload
from tests.support.security.named_keys import STATUS, add, call, revoke, status_with, using
from tests.support.workloads.regression import data, job

pytestmark = pytest.mark.ci


@pytest.fixture
def silence() -> Iterator[Any]:
    """Makes streams of requests that send nothing until the test has ended."""
    ended = threading.Event()
    yield lambda: iter(ended.wait, True)
    ended.set()


def test_calls_without_a_request_count_against_their_key_and_end_with_it(cluster: Cluster, silence: Any) -> None:
    (admin,) = start_servers(cluster, 1)
    greedy, other = (connect(cluster, admin, add(admin, name, "viewer")) for name in ("greedy", "other"))
    calls: list[Any] = [greedy.channel.stream_unary(STATUS).future(silence()) for _ in range(40)]
    until(lambda: sum(not each.done() for each in calls) == limits.MAX_OPEN_CALLS["viewer"], "the refusals")
    assert "the key greedy has 32 calls open" in call(greedy.channel, STATUS)[1]
    assert other.status().state == "idle"
    held = [each for each in calls if not each.done()]
    revoke(admin, "greedy")
    held.append(greedy.channel.stream_unary(STATUS).future(silence()))
    assert all("was revoked" in each.exception(DEADLINE_S).details() for each in held)


def test_a_viewer_cannot_send_large_messages(cluster: Cluster) -> None:
    (admin,) = start_servers(cluster, 1)
    viewer, member = (connect(cluster, admin, add(admin, role, role)) for role in ("viewer", "member"))

    def request(size: int) -> bytes:
        """Return a request that is valid for every call, because all its bytes belong to an unknown field."""
        return b"\xf8\x7f\x00" * (size // 3 - 1) + b"\xf8\x7f" + b"\x80" * (size % 3) + b"\x00"

    assert call(viewer.channel, STATUS, request(64_000))[0] is grpc.StatusCode.OK
    assert call(member.channel, STATUS, request(64_001))[0] is grpc.StatusCode.OK
    for method in [method for method, roles in PERMISSIONS.items() if "viewer" in roles]:
        code, details = call(viewer.channel, method, request(64_001))
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert "at most 64,000 bytes, but this one has 64,001" in details


def test_refused_messages_do_not_stay_in_memory(cluster: Cluster) -> None:
    admin = changed_server(cluster, "import gc; gc.disable()", "--state", "state")
    viewer = connect(cluster, admin, add(admin, "viewer", "viewer"))
    server = psutil.Process(admin.process.pid)
    before = server.memory_info().rss
    for _ in range(32):
        assert call(viewer.channel, STATUS, bytes(16 * 10**6))[0] is grpc.StatusCode.INVALID_ARGUMENT
    assert server.memory_info().rss - before < 256 * 10**6


def test_idle_connections_of_a_revoked_key_cannot_take_all_places(cluster: Cluster) -> None:
    limited = "import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200)); "
    address = f"127.0.0.1:{cluster.port()}"
    options = "--listen", address, "--state", "state", "--address-file", "ready"
    process = cluster.popen("-c", f"{limited}runpy.run_module('paramserver.server', run_name='__main__')", *options)
    until((cluster.folder / "ready").exists, "the server")
    cluster.controls.append(admin := Control(address, process))
    key = add(admin, "old", "viewer")
    revoke(admin, "old")
    admin.submit(job())
    next(watching := admin.watch())
    for _ in range(120):
        call(connect(cluster, admin, key).channel, STATUS)
    until(lambda: status_with(keys.encoded_key(), address)[0] is grpc.StatusCode.OK, "a place for the admin")
    with Client(address, DEADLINE_S) as client:
        client.stop()
    assert [*watching][-1].state == "stopped"


def test_a_member_who_takes_the_name_of_a_worker_neither_ends_it_nor_keeps_it_from_its_job(cluster: Cluster) -> None:
    data(cluster.folder)
    (admin,) = start_servers(cluster, 1)
    with using(key := add(admin, "alice", "member")):
        cluster.workers(alice := connect(cluster, admin, key), "w")
    with using(other := add(admin, "bob", "member")):
        (bob := connect(cluster, admin, other)).submit(job(), "b")
        thief = RawWorker(admin, "w")
    with using(key):
        (again := RawWorker(admin, "w", pb.Join())).send(join=pb.Join(protocol=PROTOCOL, worker="w"))
    # A worker tries again after this status.
    assert again.status_code()[0] is grpc.StatusCode.UNAVAILABLE
    bob.stub.Stop(pb.StopRequest(job_id="b"))
    alice.train(job(train__steps=2))
    thief.close()
    again.close()


def test_stalled_uploads_hold_up_only_their_own_key(cluster: Cluster, silence: Any) -> None:
    alice, bob = members(cluster, *start_servers(cluster, 1))
    stalled = [files(alice).WriteProject.future(silence()) for _ in range(limits.MAX_OPEN_LARGE_CALLS + 1)]
    (refused,) = until(lambda: [each for each in stalled if each.done()], "the refusal")
    assert "has 4 WriteProject calls open" in refused.details()
    upload(bob, "b", 10)
    assert alice.status().state == "idle"


def test_a_key_with_a_full_quota_or_queue_is_refused_and_others_are_not(cluster: Cluster) -> None:
    alice, bob = members(cluster, admin := cluster.server("127.0.0.1:0", "--state", "state", "--quota", "0.001"))
    admin.submit(job())
    upload(alice, "a", 600_000)
    for _ in ("before the submission", "after it"):
        with pytest.raises(grpc.RpcError, match=r"the key alice has only 0\.4 MB left of its 0\.001 GB"):
            upload(alice, "second", 600_000)
        alice.submit(job(), "a")
    report = pb.ReportRequest(worker="w", job_id="a", output=[pb.Output(number=1, data=bytes(10**6))])
    rpc.WorkerServiceStub(alice.channel).Report(report)  # type: ignore[no-untyped-call]
    assert not [*cluster.folder.glob("state/output/*")]
    with pytest.raises(grpc.RpcError, match="has 1025 shards, but the key alice is limited to 1024"):
        alice.submit(job(data__shards=1025))
    upload(bob, "b", 600_000)
    upload(admin, "large", 2_000_000)
    alice.stub.Stop(pb.StopRequest(job_id="a"))
    upload(alice, "second", 600_000)

    for _ in range(limits.MAX_WAITING_JOBS):
        alice.submit(job())
    with pytest.raises(grpc.RpcError, match="100 jobs of the key alice are waiting"):
        alice.submit(job())
    bob.submit(job(), "b")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("count", "limit"), [(1, "--keep-jobs=1"), (2, "--keep-jobs=1")])
def test_new_results_push_out_only_those_of_the_same_key(cluster: Cluster, count: int, limit: str) -> None:
    data(cluster.folder)
    others = [cluster.server("127.0.0.1:0", "--state", "other", "--partition", "1/2", limit) for _ in range(count - 1)]
    peers = ("--partition", "0/2", "--peers", others[0].address) if others else ()
    (admin := cluster.server("127.0.0.1:0", "--state", "state", limit, *peers)).when_open()
    cluster.start("worker", "--server", ",".join(each.address for each in (admin, *others)))
    alice, bob = members(cluster, admin)
    jobs = {"a": alice, "b1": bob, "b2": bob, "b3": bob, "b4": bob}
    for job_id, owner in jobs.items():
        upload(owner, job_id, 510_000 if job_id != "b4" else 0)
        owner.submit(job(train__steps=2, server__servers=count), job_id)
        assert owner.finish().state == "done"
        owner.bits()
    assert [job_id for job_id, owner in jobs.items() if has_result(owner, job_id)] == ["a", "b3", "b4"]


def test_a_key_over_its_quota_loses_no_result_and_is_told_what_to_delete(cluster: Cluster) -> None:
    data(cluster.folder)
    admin = cluster.server("127.0.0.1:0", "--state", "state", "--quota", "0.001")
    alice, bob = members(cluster, admin)
    # The last job is accepted while the others have no result yet, so it is refused only when its turn comes.
    for job_id in ("a", "b", "large", "late"):
        upload(alice, job_id, 500_000 if job_id == "large" else 0)
        alice.submit(job(train__steps=2), job_id)
    bob.submit(job(train__steps=2), "bob")
    cluster.worker(admin, "w")
    with RunClient(admin.address) as client:
        until(lambda: client.status("bob").state == "done", "the other key's job")
        with pytest.raises(JobFailed, match=r"its quota is 0\.001 GB") as failure:
            client.status("late")
        # The job's workers hear this reason too.
        assert client.status("large").name not in str(failure.value)
        with pytest.raises(grpc.RpcError, match=rf"`paramserver delete {client.status('large').name}`"):
            alice.submit(job(train__steps=2), "next")
        assert all(has_result(alice, job_id) for job_id in ("a", "b", "large"))
        client.delete("large")
    alice.submit(job(train__steps=2), "next")
    assert alice.finish().state == "done"


def test_a_model_beyond_the_quota_fails_its_job_with_the_reason(cluster: Cluster) -> None:
    data(cluster.folder)
    admin = cluster.server("127.0.0.1:0", "--state", "state", "--quota", "0.001")
    cluster.worker(admin, "w")
    alice = connect(cluster, admin, add(admin, "alice", "member"))
    alice.submit(large := job(task__use="mlp", task__options={"hidden": [400, 400]}, train__steps=2))
    assert "the key alice is limited to 0.5 MB, half of `serve --quota`" in alice.finish().reason
    assert sum(file.stat().st_size for file in (cluster.folder / "state").rglob("*")) < 10**6
    admin.train(large)


def test_oversized_statistics_fail_the_job_at_the_first_shard(cluster: Cluster) -> None:
    (admin := cluster.server()).submit(job(data__shards=1000))
    (worker := RawWorker(admin, "w")).until("job")
    worker.pull()
    lease = worker.work()[0].assignments[0]
    worker.send(shard_stats=pb.ShardStats(shard=lease.shard, term=lease.term, rows=1, features=1, names=["x" * 10**6]))
    assert "too much for shards = 1000: use at most shards=536" in admin.finish().reason
    worker.close()


def test_a_key_cannot_make_the_server_remember_any_number_of_workers(cluster: Cluster) -> None:
    change = "from paramserver.wire import limits; limits.MAX_REMEMBERED_BYTES = 8 * limits.NAME_BYTES"
    alice, bob = members(cluster, changed_server(cluster, change, "--state", "state"))

    def report(control: Control, worker: int) -> None:
        request = pb.ReportRequest(worker=str(worker))
        rpc.WorkerServiceStub(control.channel).Report(request)  # type: ignore[no-untyped-call]

    for worker in [*range(8)] * 2:
        report(alice, worker)
    with pytest.raises(grpc.RpcError, match="the key alice has named 8 workers"):
        report(alice, 8)
    report(bob, 8)


def test_a_members_worker_gets_nothing_of_another_members_job_on_any_server(cluster: Cluster) -> None:
    data(cluster.folder)
    (cluster.folder / "slow.py").write_text(slow_model(0))
    servers = start_servers(cluster, 2)
    all_keys = {name: add(servers[0], name, "member") for name in ("alice", "bob")}
    alice, bob = (connect(cluster, servers[0], key) for key in all_keys.values())
    for name, key in all_keys.items():
        with using(key):
            cluster.start("worker", "--server", ",".join(each.address for each in servers), "--name", name)
    alice.joined(*all_keys)
    cluster.gate.hold(2)
    upload(alice, "a", 10)
    alice.submit(tables := job(task__use="slow.py:Slow", train__steps=5, server__servers=2), "a")
    assert [each.name for each in alice.when(lambda status: status.version == 2).workers] == ["alice"]
    for partition, server in enumerate(servers):
        with using(all_keys["bob"]):
            spy, impostor = (RawWorker(server, "", pb.Join()) for _ in range(2))
        for worker, name in ((spy, "spy"), (impostor, "alice")):
            worker.send(join=pb.Join(protocol=PROTOCOL, worker=name, partition=partition, partitions=2))
        assert "is taken by the key alice" in impostor.status_code()[1]
        spy.send(pull=pb.PullWork(job_id="a", version=2))
        # The answer to this comes after any answer to the pull.
        spy.send(move=pb.Move())
        while not (message := spy.receive()).HasField("moved"):
            assert message.WhichOneof("kind") not in ("job", "stats", "layout")
            assert not message.payload
        spy.close()
        impostor.close()
    with pytest.raises(grpc.RpcError, match="belongs to the key alice"):
        next(files(bob).ReadProject(pb.ReadProjectRequest(job_id="a")))
    with pytest.raises(grpc.RpcError, match="belongs to the key alice"):
        upload(bob, "a", 10)
    for owner, data_sent, named in ((bob, b"forged", ""), (alice, b"own", "a")):
        report = pb.ReportRequest(worker="other", job_id="a", output=[pb.Output(number=1, data=data_sent)])
        assert rpc.WorkerServiceStub(owner.channel).Report(report).job_id == named  # type: ignore[no-untyped-call]
    assert [each.data for each in alice.stub.ReadOutput(pb.ReadOutputRequest(job_id="a")).output] == [b"own"]
    cluster.gate.open()
    assert alice.finish().state == "done"
    bits = alice.bits()
    for owner in (bob, alice):
        owner.train(tables)
        assert owner.bits() == bits


def test_an_admin_moves_a_job_to_the_front_and_a_restart_keeps_the_order(cluster: Cluster) -> None:
    (admin,) = start_servers(cluster, 1)
    for job_id in "abcd":
        admin.submit(job(), job_id)
    for job_id, status, said in (("d", 0, "it is next"), ("a", 2, "is not waiting"), ("x", 1, "does not know job x")):
        result = cluster.run("cli", "prioritize", job_id, "--server", admin.address)
        assert (result[0], said in result[1]) == (status, True), result
    admin.process.kill()
    admin.process.wait()
    (admin,) = start_servers(cluster, 1)
    assert [each.job_id for each in admin.stub.ListJobs(pb.ListJobsRequest()).jobs] == [*"adbc"]
    admin.stub.Stop(pb.StopRequest(job_id="a"))
    until(lambda: admin.status().job_id == "d", "the start of the job")


def test_an_old_server_key_adds_no_key_and_its_open_calls_end_when_it_is_deleted(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(keys.KEY_VARIABLE)
    monkeypatch.setenv(keys.FILE_VARIABLE, str(cluster.folder / "key"))
    data(cluster.folder)
    (thief,) = start_servers(cluster, 1)
    deputy, late = connect(cluster, thief, add(thief, "deputy", "admin")), queue.SimpleQueue[Any]()
    begun: Any = thief.channel.stream_unary("/paramserver.v1.KeyService/AddKey").future(iter(late.get, None))
    (cluster.folder / "slow.py").write_text(slow_model(0))
    cluster.gate.hold(2)
    cluster.workers(thief, "here")
    thief.submit(job(task__use="slow.py:Slow", train__steps=5))
    watching = [each.stub.Watch(pb.WatchRequest(), timeout=DEADLINE_S) for each in (thief, deputy)]
    with Client(thief.address, DEADLINE_S) as owner:
        owner.status()
        keys.change_key()
        late.put(pb.AddKeyRequest(name="late", role="admin").SerializeToString())
        late.put(None)
        assert "needs the new key" in begun.exception(DEADLINE_S).details()
        for each in (thief, deputy):
            assert each.running()
            with pytest.raises(grpc.RpcError, match="needs the new key"):
                add(each, "again", "admin")
        keys.old_key_file().unlink()
        for stream in watching:
            with pytest.raises(grpc.RpcError, match="made with the old one"):
                list(stream)
        assert "made with the old one" in call(thief.channel, STATUS)[1]
        # A client and a worker on the server's machine find the new key by themselves.
        cluster.gate.open()
        until(lambda: owner.status().state == "done", "the end of the job")


def test_only_signatures_decide_which_key_a_certificate_stems_from() -> None:
    new, old = bytes(range(32)), bytes(range(1, 33))
    of_new = certificates.certificate_for(new, (certificates.Key(old, certificates.FOREVER),))
    assert certificates.signing_key(of_new.certificate, (new, old)) == new
    assert certificates.signing_key(of_new.certificate, (old,)) == old
    # The holder of the old key can show the certificates of the new one, which are public.
    mixed = certificates.certificate_for(old).certificate + of_new.certificate + of_new.authority
    assert certificates.signing_key(mixed, (new, old)) == old
    assert certificates.signing_key(mixed, (new,)) is None
