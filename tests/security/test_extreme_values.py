"""Every call of the protocol with extreme values in every field, during a job. New calls and fields are included by
themselves. The fixture fails a test if the server logs a traceback.
"""

from __future__ import annotations

import json
import math
import re
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, product
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from paramserver import Table, connect
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import pull_push_pb2 as api
from paramserver.wire.job.program import program_job, settings_of
from paramserver.wire.job.schema import SECTIONS
from paramserver.wire.limits import MAX_COUNT
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control
from tests.support.processes.extreme_values import variants
from tests.support.processes.gate import slow_model
from tests.support.processes.raw_worker import METHOD, RawWorker
from tests.support.processes.servers import start_servers
from tests.support.protocol import SERVICES
from tests.support.security.named_keys import add, revoke, using
from tests.support.workloads.regression import data, job

pytestmark = pytest.mark.timeout(900)

#: The server's peak memory may grow by this much, while gigabytes arrive.
MOST_GROWTH = 500 << 20

KINDS = [field.name for field in pb.TrainRequest.DESCRIPTOR.oneofs_by_name["kind"].fields]
CALLS = {
    f"/{service.full_name}/{method.name}": GetMessageClass(method.input_type)
    for service in SERVICES.values()
    for method in service.methods
}
LEAVE = pb.TrainRequest(leave=pb.Leave()).SerializeToString()


def peak_bytes(control: Control) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{control.process.pid}/status").read_text())[0]) << 10


def send(channel: grpc.Channel, method: str, *requests: bytes) -> str:
    """Make a call, and return its status. The server must answer, and not with an error of its own."""
    replies: Any = channel.stream_stream(method)(iter(requests), timeout=DEADLINE_S)
    with suppress(grpc.RpcError):
        for _ in replies:
            if method.endswith("/Watch"):
                replies.cancel()
    assert replies.code().name not in ("UNKNOWN", "INTERNAL", "DEADLINE_EXCEEDED"), (method, replies.details())
    return str(replies.code().name)


def check_answers(admin: Control, field: str) -> None:
    """Ask what `paramserver jobs`, `status` and the dashboard ask."""
    for name in ("ListJobs", "Status", "Timeline"):
        assert send(admin.channel, f"/paramserver.v1.ControlService/{name}", b"") == "OK", (name, field)


def usual_request(kind: type[Message], job_id: str) -> Message:
    """Return a request that gets beyond the first checks."""
    request: Any = kind()
    values = {"job_id": job_id, "job_json": json.dumps(job()), "worker": "w", "role": "viewer", "last": True}
    for each in (request, getattr(request, "job", None)):
        for name in (name for name in values if hasattr(each, name)):
            setattr(each, name, values[name])
    if kind in (api.PullRequest, api.PushRequest, pb.OpenProgramRequest):
        request.name = job_id
    return request  # type: ignore[no-any-return]


def join(**fields: Any) -> pb.TrainRequest:
    return pb.TrainRequest(join=pb.Join(**{"protocol": PROTOCOL, "worker": "raw", "features": FEATURES} | fields))


def large_answers(control: Control) -> Control:
    control.channel.close()
    control.channel = open_channel(control.address, [("grpc.max_receive_message_length", 20 << 20)])
    control.stub = type(control.stub)(control.channel)  # type: ignore[no-untyped-call]
    return control


@pytest.mark.ci
@pytest.mark.exhaustive
@pytest.mark.parametrize("role", ["member", "viewer", "worker", "admin", "revoked"])
def test_no_call_fills_the_memory_or_locks_out_the_admin_or_changes_the_job(cluster: Cluster, role: str) -> None:
    data(cluster.folder)
    (cluster.folder / "slow.py").write_text(slow_model(0))
    admin = large_answers(*start_servers(cluster, 1))
    cluster.workers(admin, "a", "b")
    tables = job(task__use="slow.py:Slow", train__steps=400, server__stuck_s=900.0, server__lease_s=60.0)
    admin.train(tables)
    undisturbed, key = admin.bits(), add(admin, "mallory", role.replace("revoked", "admin"))
    if role == "revoked":
        revoke(admin, "mallory")
    cluster.gate.hold(1)
    admin.submit(tables, "honest")
    admin.when(lambda status: status.version == 1)
    before, outcomes = peak_bytes(admin), Counter[str]()

    def calls() -> Iterator[tuple[str, str, list[bytes]]]:
        for method, kind in CALLS.items():
            # An admin may stop or change the honest job, and a member can do more with a job of their own.
            for job_id in {"admin": ["own"], "member": ["honest", "own"]}.get(role, ["honest"]) * (method != METHOD):
                yield method, "", [usual_request(kind, job_id).SerializeToString()]
                yield from ((method, field, [each]) for field, each in variants(usual_request(kind, job_id)))
        yield from ((METHOD, field, [each, LEAVE]) for field, each in variants(join(), ("join",)))
        for field, each in variants(pb.TrainRequest(), (*KINDS[1:], "payload", "filler")):
            yield METHOD, field, [join().SerializeToString(), each, LEAVE]

    with using(key), open_channel(admin.address, [("grpc.max_receive_message_length", -1)]) as channel:
        for number, (method, field, requests) in enumerate(calls()):
            print(method, field)
            outcomes[send(channel, method, *requests)] += 1
            check_answers(admin, field)
            assert peak_bytes(admin) - before < MOST_GROWTH, (method, field)
            # The job takes its steps between the calls.
            cluster.gate.hold(min(1 + number // 5, 399))
    print(outcomes, peak_bytes(admin) - before >> 20, "MB")
    assert outcomes.total() > 1000
    assert (outcomes["OK"] > 0) == (role != "revoked")
    cluster.gate.open()
    *_, last = admin.stub.Watch(pb.WatchRequest(job_id="honest"), timeout=DEADLINE_S)
    assert last.status.state == pb.JOB_STATE_DONE, last.status.reason
    assert b"".join(each.payload for each in admin.stub.Pull(pb.PullRequest(job_id="honest"))) == undisturbed


@pytest.fixture
def team(cluster: Cluster) -> Iterator[tuple[Control, Control]]:
    """The clients of an admin and of a member. Afterwards the server must restart, list its jobs and train."""
    admin = large_answers(*start_servers(cluster, 1))
    before = peak_bytes(admin)
    with using(add(admin, "mallory", "member")):
        cluster.controls.append(member := Control(admin.address, admin.process))
        yield admin, member
    assert peak_bytes(admin) - before < MOST_GROWTH
    admin.process.kill()
    admin.process.wait()
    (admin,) = start_servers(cluster, 1)
    if admin.running():
        # A job that has failed last gets another chance after a restart.
        admin.stub.Stop(pb.StopRequest(job_id=admin.status().job_id))
    data(cluster.folder)
    cluster.worker(admin, "honest")
    admin.train(job())
    check_answers(large_answers(admin), "after a restart")


def stop(admin: Control, job_id: str, field: str) -> None:
    check_answers(admin, field)
    request = pb.StopRequest(job_id=job_id).SerializeToString()
    assert send(admin.channel, "/paramserver.v1.ControlService/Stop", request) in ("OK", "NOT_FOUND"), field
    check_answers(admin, field)


def finish(worker: RawWorker) -> None:
    worker.send_bytes(LEAVE)
    code, details = worker.status_code()
    worker.close()
    assert code.name not in ("UNKNOWN", "INTERNAL", "DEADLINE_EXCEEDED"), details


#: The messages of a worker that lead to the first validation.
STEPS = {
    "shard_stats": pb.TrainRequest(shard_stats=pb.ShardStats(rows=8, features=1)),
    "initial": pb.TrainRequest(initial=pb.Initial(tensors=[pb.Tensor(name="w", shape=[1])]), payload=bytes(8)),
    "push": pb.TrainRequest(push=pb.Push(samples=1, pull=True), payload=bytes(8)),
    "scores": pb.TrainRequest(scores=pb.Scores(version=1, metrics=[pb.Metric(name="m")])),
}


def answer_until(worker: RawWorker, last: str, changed: bytes) -> None:
    """Answer assignments with `STEPS`, and that for `last` with `changed`. All get the right term and step."""
    for kind, message in STEPS.items():
        if kind != "scores":
            worker.pull()
        work = next((each for each in worker.messages() if each.HasField("work") or each.HasField("ended")), None)
        if work is None or work.HasField("ended"):
            return
        place = work.work.assignments[0]
        lease = pb.TrainRequest(**{kind: {"term": place.term} | ({"step": place.step} if kind == "scores" else {})})
        worker.send_bytes(lease.SerializeToString() + (changed if kind == last else message.SerializeToString()))
        if kind == last:
            return


@pytest.mark.long
@pytest.mark.parametrize("kind", STEPS)
def test_a_member_who_holds_a_shard_of_their_own_job_harms_only_that_job(team: tuple[Control, ...], kind: str) -> None:
    admin, member = team
    for field, changed in variants(STEPS[kind], (kind, "payload")):
        print(field)
        member.submit(job(data__shards=1, data__validation="other.npz"), job_id := uuid.uuid4().hex)
        worker = RawWorker(member, "raw", join().join)
        worker.send(join=join().join)
        answer_until(worker, kind, changed)
        worker.pull()
        finish(worker)
        stop(admin, job_id, field)


EXTREME_SETTINGS = (
    10**400,
    MAX_COUNT,
    {"w": ["x" * 20_000, *[0] * 10_000]},
    [{"tensors": [f"*{number}" for number in range(40_000)]}],
    65536,
    1.7e308,
    5e-324,
    math.nan,
    "x" * 900_000,
    "\ud800",
    ["\ud800"],
    {"": [[]] * 200_000},
)


@pytest.mark.long
def test_no_setting_of_a_job_harms_the_server(team: tuple[Control, ...]) -> None:
    admin, member = team
    for key in (f"{name}__{key}" for name, section in SECTIONS.items() for key in section.model_fields):
        for value in EXTREME_SETTINGS:
            text, job_id = json.dumps(job(**{"data__shards": 1, key: value})), uuid.uuid4().hex
            request = pb.SubmitRequest(job_id=job_id, job_json=text).SerializeToString()
            if send(member.channel, "/paramserver.v1.ControlService/Submit", request) == "OK":
                (worker := RawWorker(member, "raw", join().join)).send(join=join().join)
                if key != "data__shards":
                    answer_until(worker, "push", STEPS["push"].SerializeToString())
                finish(worker)
                stop(admin, job_id, key)


@pytest.mark.long
def test_the_reports_of_a_members_worker_harm_only_that_members_job(team: tuple[Control, ...]) -> None:
    admin, member = team
    output = pb.Output(number=1, stream=pb.Output.STREAM_STDOUT, data=b"text")
    for field, changed in variants(pb.ReportRequest(worker="raw", job_id="own", output=[output])):
        member.submit(job(data__shards=1), "own")
        (worker := RawWorker(member, "raw", join().join)).send(join=join().join)
        worker.until("job")
        send(member.channel, "/paramserver.v1.WorkerService/Report", changed)
        request = pb.ReadOutputRequest(job_id="own").SerializeToString()
        assert send(admin.channel, "/paramserver.v1.ControlService/ReadOutput", request) == "OK", field
        finish(worker)
        stop(admin, "own", field)
        admin.stub.Delete(pb.DeleteRequest(job_id="own"), timeout=DEADLINE_S)


PROGRAM_CALLS = {
    method.rpartition("/")[2]: method for method in CALLS if re.search("(Program|Parameter)Service", method)
} | {"Read": "/paramserver.v1.ControlService/Pull"}
PROGRAM_JOB = program_job({"w": (1,)}, {}, 1, True, {"dtype": "float64"})


def program_request(call: str, name: str) -> Any:
    """Return a valid request for a program's job that has one rank."""
    tensors = {"w": api.Tensor(shape=[1], values=[1])}
    return {
        "Create": api.CreateRequest(name=name, init=tensors, workers=1),
        "Pull": api.PullRequest(name=name, rank=0),
        "Push": api.PushRequest(name=name, gradient=tensors),
        "OpenProgram": pb.OpenProgramRequest(name=name, job_json=PROGRAM_JOB.to_json()),
        "PollProgram": pb.PollProgramRequest(job_id=name),
        "StopProgram": pb.StopProgramRequest(job_id=name),
        "Read": pb.PullRequest(job_id=name, selection=pb.Selection(keys={"t": bytes(8)})),
    }[call]


def send_usual(member: Control, call: str, name: str) -> str:
    return send(member.channel, PROGRAM_CALLS[call], program_request(call, name).SerializeToString())


def end_program(admin: Control, member: Control, field: str) -> None:
    """Use the current job and stop it. Then pull its result, for which the next job would wait."""
    if job_id := admin.status().job_id:
        for call in ("Push", "Read", "PollProgram"):
            send_usual(member, call, job_id)
        stop(admin, job_id, field)
        send_usual(member, "Pull", job_id)


@pytest.mark.long
@pytest.mark.parametrize("call", PROGRAM_CALLS)
def test_a_member_who_pulls_and_pushes_harms_only_their_own_job(team: tuple[Control, ...], call: str) -> None:
    admin, member = team
    nameless, outcomes = program_request(call, ""), set()
    name_field = "name" if hasattr(nameless, "name") else "job_id"
    for field, changed in chain([("", nameless.SerializeToString())], variants(nameless)):
        print(field)
        name = uuid.uuid4().hex
        if call == "Read":
            connect(member.address, name, tables={"t": Table(2)}, workers=1, rank=0).close()
        elif call not in ("Create", "OpenProgram"):
            assert send_usual(member, "Create", name) == "OK"
        named = type(nameless)(**{name_field: name}).SerializeToString()
        outcomes.add(send(member.channel, PROGRAM_CALLS[call], named + changed))
        end_program(admin, member, field)
    assert {"OK", "INVALID_ARGUMENT"} <= outcomes


@pytest.mark.long
def test_no_setting_of_a_program_harms_the_server(team: tuple[Control, ...]) -> None:
    admin, member = team
    for key, value in product(settings_of(PROGRAM_JOB), (*EXTREME_SETTINGS, None)):
        print(key)
        request = program_request("Create", uuid.uuid4().hex)
        request.settings_json = json.dumps({key: value})
        if send(member.channel, PROGRAM_CALLS["Create"], request.SerializeToString()) == "OK":
            end_program(admin, member, key)
    assert admin.status().job_id


@pytest.mark.long
@pytest.mark.parametrize("method", [PROGRAM_CALLS["OpenProgram"], "/paramserver.v1.ControlService/Submit"])
def test_no_tensor_or_table_of_a_program_harms_the_server(team: tuple[Control, ...], method: str) -> None:
    admin, member = team
    changes: list[dict[str, Any]] = [{"tensors": {}}, {"tensors": {"\ud800": [1]}}, {"tensors": {"w": [1] * 100_000}}]
    for value in (*EXTREME_SETTINGS, -1, 0, 2**39):
        changes.append({"tensors": {"w": [value]}})
        changes += [{"tables": {"t": {"dim": 1, "scale": 1.0, key: value}}} for key in ("dim", "scale")]
    for change in changes:
        print(field := f"{change!a:.80}")
        sections = json.loads(PROGRAM_JOB.to_json())
        sections["program"] |= change
        request: Any = usual_request(CALLS[method], uuid.uuid4().hex)
        request.job_json = json.dumps(sections)
        if send(member.channel, method, request.SerializeToString()) == "OK":
            end_program(admin, member, field)
    assert admin.status().job_id
