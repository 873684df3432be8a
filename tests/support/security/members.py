"""Members of a shared server, with their files and results."""

from __future__ import annotations

from typing import Any

import grpc

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control
from tests.support.security.named_keys import add, using


def connect(cluster: Cluster, server: Control, key: str) -> Control:
    with using(key):
        cluster.controls.append(Control(server.address, server.process))
    return cluster.controls[-1]


def members(cluster: Cluster, admin: Control) -> list[Control]:
    return [connect(cluster, admin, add(admin, name, "member")) for name in ("alice", "bob")]


def files(control: Control) -> Any:
    return rpc.FileServiceStub(control.channel)  # type: ignore[no-untyped-call]


def upload(control: Control, job_id: str, size: int) -> None:
    request = pb.WriteProjectRequest(job_id=job_id, payload=bytes(size), last=True)
    files(control).WriteProject(iter([request]), timeout=DEADLINE_S)


def has_result(control: Control, job_id: str) -> bool:
    try:
        return any(each.payload for each in [*control.stub.Pull(pb.PullRequest(job_id=job_id), timeout=DEADLINE_S)])
    except grpc.RpcError as error:
        assert "no longer has its parameters" in str(error)  # noqa: PT017
        return False
