"""The messages that the server passes on have one limit for the whole job."""

from __future__ import annotations

import pytest

from paramserver.server.partition.worker_session import Session
from paramserver.server.script_controller import relay
from paramserver.v1 import paramserver_pb2 as pb


def test_processes_that_do_not_read_share_one_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "physical_bytes", lambda: 40 << 20)
    own, (sender, slow, *deaf) = relay.Relay(), [Session(pb.Join(worker=name)) for name in "abcdef"]
    for receiver in [slow, slow, *deaf * 20]:
        own.forward(sender, receiver, pb.Peer(piece=pb.Piece()), memoryview(bytes(1 << 20)))
        assert sum(len(answer[0]) for each in deaf for answer in each._outbox) < 15 << 20
    assert not slow.closed
