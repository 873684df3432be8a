"""Adds, uses and revokes the named keys of a real server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import (
    KeyServiceStub,
)
from paramserver.wire.security import keys
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.cluster import DEADLINE_S, Control

STATUS = "/paramserver.v1.ControlService/Status"


@contextmanager
def using(key: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(keys.KEY_VARIABLE, key)
        yield


def key_service(control: Control) -> Any:
    return KeyServiceStub(control.channel)  # type: ignore[no-untyped-call]


def add(control: Control, name: str, role: str, replace: bool = False) -> str:
    request = pb.AddKeyRequest(name=name, role=role, replace=replace)
    return str(key_service(control).AddKey(request, timeout=DEADLINE_S).key)


def revoke(control: Control, name: str) -> None:
    key_service(control).RevokeKey(pb.RevokeKeyRequest(name=name), timeout=DEADLINE_S)


def call(channel: grpc.Channel, method: str, request: bytes = b"") -> tuple[grpc.StatusCode, str]:
    """Send a request, and return how the call begins or ends. An empty request is valid for every RPC."""
    replies: Any = channel.stream_stream(method)(iter([request]), timeout=DEADLINE_S)
    try:
        next(replies, None)
    except grpc.RpcError as error:
        return error.code(), error.details() or ""
    finally:
        replies.cancel()
    return grpc.StatusCode.OK, ""


def status_with(key: str, address: str) -> tuple[grpc.StatusCode, str]:
    with using(key), open_channel(address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
        return call(channel, STATUS)
