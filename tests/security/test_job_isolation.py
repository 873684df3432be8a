"""Whatever a member's job or worker does, it fails alone: servers and workers are there for the next job."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.server.storage.snapshot_transfer import SnapshotReceiver
from paramserver.snapshots.snapshot import Snapshot
from paramserver.snapshots.transfer import chunks
from paramserver.training.client import RunClient
from paramserver.training.runs.snapshot_copy import SnapshotCopier
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, NotAllowed
from paramserver.wire.job.names import user_and_host
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.wire.transport.features import PROTOCOL
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until
from tests.support.processes.raw_worker import RawWorker
from tests.support.processes.servers import changed_server, start_servers
from tests.support.security.members import connect, has_result, members, upload
from tests.support.security.named_keys import add, using
from tests.support.workloads.regression import data, job

pytestmark = pytest.mark.ci

SMALL_QUOTA = "--state", "state", "--quota", "0.001"


def with_coordinator(cluster: Cluster, follower: Control) -> list[Control]:
    admin = cluster.server("127.0.0.1:0", "--partition", "0/2", "--peers", follower.address, *SMALL_QUOTA)
    admin.when_open()
    return [admin, follower]


def initial_term(worker: RawWorker) -> int:
    """Take a job with one shard to its first parameters, and return the term with which to send them."""
    worker.until("job")
    worker.pull()
    return worker.shard_stats(1).assignments[0].term


def send_models(servers: list[Control], wanted: dict[str, Any], *sizes: int) -> list[RawWorker]:
    """Join the running job, and send each server the first chunk of a model with this many parameters."""
    streams = [RawWorker(server, "w", pb.Join()) for server in servers]
    for partition, stream in enumerate(streams):
        stream.send(join=pb.Join(protocol=PROTOCOL, worker="w", partition=partition, partitions=len(servers)))
        stream.expect("welcome")
    term = initial_term(streams[0])
    for partition, size in enumerate(sizes):
        tensors = [pb.Tensor(name="w", shape=[size])]
        part = partition_layouts(Layout.from_proto(tensors, "float64"), Job.from_dict(wanted))[partition]
        streams[partition].send(bytes(8 * min(part.size, 100)), initial=pb.Initial(term=term, tensors=tensors))
    return streams


def until_handled(stream: RawWorker) -> None:
    stream.send(move=pb.Move())
    stream.until("moved")


@pytest.mark.parametrize(
    ("size", "changed", "reason"),
    [
        (10**7, {}, "alice is limited to 0.5 MB"),
        (5, {}, "received different models"),
        (4, {"step": 1}, "has replaced a gradient"),
        (4, {"term": 2**53}, "a lease that it was never granted"),
    ],
)
def test_a_worker_that_sends_servers_conflicting_data_fails_its_job(
    cluster: Cluster, size: int, changed: dict[str, Any], reason: str
) -> None:
    servers = with_coordinator(cluster, cluster.server("127.0.0.1:0", "--partition", "1/2", "--state", "other"))
    alice, bob = members(cluster, servers[0])
    alice.submit(small := job(server__servers=2, data__shards=1))
    first, second = send_models(servers, small, 4, size)
    if changed:
        first.pull()
        work, theta = first.work()
        for fields in ({}, changed):
            second.push(work, 0, np.ones(4 - len(theta) // 8), **fields)
        until_handled(second)
        first.push(work, 0, np.ones(len(theta) // 8))
    assert reason in alice.finish().reason
    if "term" not in changed:
        with pytest.raises(grpc.RpcError, match=r"before it had parameters|may be incomplete"):
            alice.theta()
    bob.submit(small, "next")
    assert bob.status().job_id == "next"
    first.close()
    second.close()


def test_parameters_that_a_member_has_begun_to_send_do_not_count_for_the_next_job(cluster: Cluster) -> None:
    admin, streams = cluster.server("127.0.0.1:0", *SMALL_QUOTA), []
    for name in ("alice", "bob"):
        (owner := connect(cluster, admin, key := add(admin, name, "member"))).submit(job(data__shards=1))
        with using(key):
            streams.append(stream := RawWorker(admin, name))
        term = initial_term(stream)
        stream.send(bytes(8), initial=pb.Initial(term=term, tensors=[pb.Tensor(name="w", shape=[50_000])]))
        until_handled(stream)
        assert owner.status().state == "initialise"
        owner.stub.Stop(pb.StopRequest())
    for stream in streams:
        stream.close()


def test_a_worker_key_is_limited_even_in_jobs_of_the_server_key(cluster: Cluster) -> None:
    (admin := cluster.server("127.0.0.1:0", *SMALL_QUOTA)).submit(small := job(data__shards=1))
    with using(add(admin, "lent", "worker")):
        (stream,) = send_models([admin], small, 10**7)
    assert "the key lent is limited to 0.5 MB" in admin.finish_across_restarts().reason
    stream.close()


def test_a_member_who_takes_the_id_of_an_admins_job_gets_nothing_that_the_admin_sends(cluster: Cluster) -> None:
    alice, _ = members(cluster, admin := start_servers(cluster, 1)[0])
    alice.submit(job(), "lost")
    alice.stub.Stop(pb.StopRequest())
    request = pb.SubmitRequest(job_id="lost", job_json=json.dumps(job()))
    for send in (
        partial(upload, admin, "lost", 10),
        partial(admin.stub.Submit, request),
        partial(admin.stub.Resume, iter([pb.ResumeRequest(job=request)])),
    ):
        with pytest.raises(grpc.RpcError, match="belongs to the key alice, so only that key"):
            send()
    assert admin.stub.Resume(iter([pb.ResumeRequest(job=pb.SubmitRequest(job_id="lost"))])).resumed


@pytest.mark.parametrize("taken", [{"job_id": "lost"}, {"job_id": "other", "name": "lost"}])
def test_after_a_restore_an_admins_client_does_not_take_a_members_job_for_its_own(
    cluster: Cluster, taken: dict[str, Any]
) -> None:
    key = add(admin := start_servers(cluster, 1)[0], "alice", "member")
    cluster.worker(admin, "w")
    data(cluster.folder)
    shutil.copytree(cluster.folder / "state", cluster.folder / "backup")
    with RunClient(admin.address, DEADLINE_S) as client:
        client.submit(Job.from_dict(job(data__source="builtin:linear", train__steps=2)), job_id="lost")
        *_, last = client.watch()
        assert last.state == "done"
        admin.process.kill()
        admin.process.wait()
        alice = connect(cluster, cluster.server(admin.address, "--state", "backup"), key)
        alice.stub.Submit(pb.SubmitRequest(job_json=json.dumps(job(train__steps=2)), **taken), wait_for_ready=True)
        alice.finish()
        for read in (client.output, client.result, client.evaluate, client.pull, lambda: next(client.watch())):
            with pytest.raises(NotAllowed, match="has lost your job lost, and the key alice has"):
                read()
        with SnapshotCopier(client, Job.from_json(last.status.job_json), cluster.folder / "copy") as copier:
            copier._copy(last.status)
    assert not (cluster.folder / "copy").exists()


def test_an_admin_gets_a_members_result_only_by_name_and_is_told_whose_it_is(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    data(cluster.folder)
    cluster.worker(admin := start_servers(cluster, 1)[0], "w")
    alice, _ = members(cluster, admin)
    alice.stub.Submit(pb.SubmitRequest(job_id="a", job_json=json.dumps(job(train__steps=2)), user=user_and_host()))
    alice.finish()
    export = partial(cluster.run, "cli", "export", "--server", admin.address, "--out")
    assert "key alice. If you mean this job, name it" in export("theta.npz")[1]
    assert not (cluster.folder / "theta.npz").exists()
    assert "belongs to the key alice" in export("theta.npz", "a")[1]
    assert (cluster.folder / "theta.npz").exists()
    with RunClient(admin.address) as client:
        with pytest.raises(NotAllowed):
            client.resume("a", settings=Job.from_dict(job(data__source="builtin:linear")))
        assert client.status("a").key == "alice"
        client.pull()
    assert "belongs to the key alice" in caplog.text


@pytest.mark.parametrize("is_between_jobs", [False, True])
def test_a_worker_keeps_its_name_and_that_of_another_key_may_try_again(cluster: Cluster, is_between_jobs: bool) -> None:
    key = add(admin := start_servers(cluster, 1)[0], "lent", "worker")
    with closing(RawWorker(admin, "lab")) as first, using(key):
        if is_between_jobs:
            first.send(leave=pb.Leave(comes_back=True))
            first.status_code()
        with closing(RawWorker(admin, "lab", join := pb.Join(protocol=PROTOCOL, worker="lab"))) as second:
            second.send(join=join)
            second.send(leave=pb.Leave())
            code, reason = second.status_code()
    assert code == grpc.StatusCode.UNAVAILABLE
    assert "is taken by the key admin" in reason


def test_the_rows_of_gradients_count_as_state_while_they_arrive(cluster: Cluster) -> None:
    alice, _ = members(cluster, admin := cluster.server("127.0.0.1:0", *SMALL_QUOTA))
    alice.submit(job(data__shards=1))
    with closing(RawWorker(admin, "w")) as worker:
        term, tables = initial_term(worker), [pb.Table(name="t", dim=40_000, scale=0.1)]
        worker.send(bytes(8), initial=pb.Initial(term=term, tensors=[pb.Tensor(name="w", shape=[1])], tables=tables))
        worker.pull()
        worker.work()
        worker.send(np.arange(2).tobytes() + bytes(640_000), push_rows=pb.PushRows(term=term, count=2))
        assert "takes at least 0.6 MB, but the key alice" in alice.finish().reason


def test_a_snapshot_that_a_follower_rejects_does_not_block_the_queue(cluster: Cluster) -> None:
    data(cluster.folder)
    # No known snapshot passes the coordinator's checks and fails here, so this follower refuses all that it is sent.
    change = "from paramserver.server.storage.snapshot_transfer import SnapshotReceiver; del SnapshotReceiver.finish"
    admin, follower = with_coordinator(cluster, changed_server(cluster, change, "--partition=1/2", "--state=other"))
    worker = cluster.start("worker", "--server", f"{admin.address},{follower.address}")
    short = partial(job, server__servers=2, train__steps=2)

    def trained(**changes: Any) -> list[Snapshot]:
        admin.train(short(**changes))
        receiver = SnapshotReceiver(2)
        for reply in admin.stub.ReadSnapshot(pb.ReadSnapshotRequest()):
            receiver.add(reply.chunk)
        return [replace(each, job_id="sent") for each in receiver.finish()]

    def resume(*parts: Snapshot) -> None:
        first = pb.ResumeRequest(job=pb.SubmitRequest(job_id="sent", job_json=json.dumps(short(train__steps=3))))
        rest = (pb.ResumeRequest(chunk=chunk) for number, part in enumerate(parts) for chunk in chunks(part, number))
        admin.stub.Resume(chain([first], rest), timeout=DEADLINE_S)

    own = trained()
    for changes in ({"train__dtype": "float32"}, {"optimizer__name": "adagrad"}):
        with pytest.raises(grpc.RpcError, match="the snapshot is invalid"):
            resume(own[0], trained(**changes)[1])
    worker.terminate()
    admin.submit(short(train__steps=10**9), "before")
    resume(*own)
    admin.submit(short(), "after")
    admin.stub.Stop(pb.StopRequest(job_id="before"))
    until(lambda: admin.status().job_id == "after", "the next job")
    assert "the job could not start: partition 1" in cluster.logs()


def test_a_job_whose_snapshot_could_not_be_read_again_fails(cluster: Cluster) -> None:
    change = "from paramserver.wire import limits; limits.MAX_READABLE_HEADER_BYTES = 10_000"
    (admin := changed_server(cluster, change, "--state", "state")).submit(job(data__shards=1))
    with closing(RawWorker(admin, "w")) as worker:
        tensors = [pb.Tensor(name=f"{number:200}", shape=[1]) for number in range(100)]
        worker.send(bytes(800), initial=pb.Initial(term=initial_term(worker), tensors=tensors))
        assert "but a snapshot has room for" in admin.finish_across_restarts().reason
    assert all(file.stat().st_size < 10_000 for file in cluster.folder.glob("state/*.safetensors"))
    admin.submit(job(), "next")
    assert admin.status().job_id == "next"


def test_an_operator_can_give_up_an_unreadable_job_and_keep_keys_queue_and_results(cluster: Cluster) -> None:
    data(cluster.folder)
    (admin,) = start_servers(cluster, 1)
    cluster.worker(admin, "w")
    alice = connect(cluster, admin, key := add(admin, "alice", "member"))
    for job_id, steps in (("done", 2), ("unreadable", 10**9), ("waiting", 2)):
        alice.submit(job(train__steps=steps), job_id)
    until(lambda: admin.status().job_id == "unreadable", "the second job")
    admin.process.kill()
    admin.process.wait()
    for file in (snapshots := [*cluster.folder.glob("state/*.safetensors")]):
        file.write_bytes(b"")
    assert "move the directory's *.safetensors" in cluster.run("server", "--state=state", "--listen=127.0.0.1:0")[1]
    for file in (*snapshots, *cluster.folder.glob("state/newest-*")):
        file.unlink()
    alice = connect(cluster, cluster.server(admin.address, "--state", "state"), key)
    until(lambda: alice.status().job_id == "waiting", "the third job")
    assert alice.finish().state == "done"
    assert has_result(alice, "done")


@pytest.mark.parametrize("key", ["task__use", "data__test", "train__aggregate"])
def test_a_name_that_would_take_minutes_to_look_up_is_refused(key: str) -> None:
    with pytest.raises(JobError, match="the limit is 4,096"):
        Job.from_dict(job(**{key: f"json{'.a' * 100_000}:X"}))


def test_a_worker_outlives_a_job_that_cannot_start(cluster: Cluster) -> None:
    data(cluster.folder)
    cluster.worker(admin := cluster.server(), "w", "--accept-code")
    for name in ("a\0.py:Model", f"{'x' * 4000}.py:Model"):
        admin.submit(job(task__use=name))
        assert admin.finish_across_restarts().reason.startswith("worker w: ")
    admin.train(job(train__steps=2))
    # The log has the tracebacks of these errors, which the cluster would take for a fault.
    next(cluster.folder.glob("*-worker.log")).unlink()
