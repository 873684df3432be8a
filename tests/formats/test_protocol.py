"""Peers of another protocol are refused before a message is read, and the protocol cannot change unnoticed."""

from __future__ import annotations

import shutil
from pathlib import Path

import grpc
import pytest

import paramserver as ps
from paramserver.launch.ranks.rendezvous import Reporter, serve
from paramserver.launch.ranks.roles import Member
from paramserver.launch.ranks.roster import Roster
from paramserver.wire.errors import ProtocolError
from paramserver.wire.security.keys import new_key
from paramserver.wire.transport import grpc_channels
from paramserver.wire.versions import PROTOCOL
from tests.formats import baseline
from tests.formats.fixtures import PROTOCOL_BASELINE
from tests.support.processes.cluster import Cluster
from tests.support.protocol import SERVICES
from tests.support.security.named_keys import call

NEXT = PROTOCOL + 1
REFUSAL = f"speaks protocol {NEXT}, but the server speaks protocol {PROTOCOL}: upgrade the server"
METHODS = [f"/{service.full_name}/{method.name}" for service in SERVICES.values() for method in service.methods]
NOT_A_MESSAGE = b"\xff\xff\xff"


def speak(monkeypatch: pytest.MonkeyPatch, protocol: int | None) -> None:
    """Let the new channels of this process name another protocol, or none."""
    options = [] if protocol is None else [("grpc.primary_user_agent", f"paramserver-protocol/{protocol}")]
    monkeypatch.setattr(grpc_channels, "_USER_AGENT", options)


def test_every_call_of_another_protocol_is_refused_whatever_it_sends(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = cluster.server().address
    speak(monkeypatch, NEXT)
    with grpc_channels.open_channel(address) as channel:
        for method in (*METHODS, "/paramserver.v1.ControlService/AddedLater"):
            code, details = call(channel, method, NOT_A_MESSAGE)
            assert code is grpc.StatusCode.FAILED_PRECONDITION, method
            assert REFUSAL in details, method
    assert cluster.logs().count(REFUSAL) == 1


def test_only_the_public_services_accept_calls_without_a_version(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = cluster.server().address
    speak(monkeypatch, None)
    with grpc_channels.open_channel(address) as channel:
        accepted = [method for method in METHODS if "names no protocol" not in call(channel, method, NOT_A_MESSAGE)[1]]
    # Only followers have the PartitionService.
    accepted = [method for method in accepted if "PartitionService" not in method]
    services = {method.split("/")[1].rpartition(".")[2] for method in accepted}
    assert services == {"ParameterService", "TrainingService", "ControlService"}


def test_the_worker_of_a_program_ends_with_the_reason(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    address = cluster.server().address
    speak(monkeypatch, NEXT)
    with pytest.raises(ProtocolError, match=REFUSAL):
        ps.connect(address, "job", init={"w": 0.0}, workers=1, rank=0, timeout_s=10)


def test_a_rank_of_another_protocol_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    roster, key = Roster(), new_key()
    speak(monkeypatch, NEXT)
    with serve(roster, "127.0.0.1:0", key) as port, pytest.raises(ProtocolError, match=f"the rank {REFUSAL}"):
        Reporter(lambda: ([f"127.0.0.1:{port}"], key))(Member(rank=1, machine="m"))
    assert not roster.members()


def test_the_baseline_has_every_addition_to_the_protocol() -> None:
    """Otherwise `buf breaking` would not notice a later change to the addition."""
    files = (file for file in PROTOCOL_BASELINE.rglob("*") if file.is_file())
    stored = {file.relative_to(PROTOCOL_BASELINE).as_posix(): file.read_text(encoding="utf-8") for file in files}
    assert stored == baseline.current_files(), "the protocol has changed: run `make formats`"


@pytest.mark.skipif(not baseline.BUF.exists(), reason="needs buf: make check")
def test_another_type_of_a_field_is_a_breaking_change(tmp_path: Path) -> None:
    assert baseline.breaking_changes(PROTOCOL_BASELINE) == ""
    earlier = shutil.copytree(PROTOCOL_BASELINE, tmp_path / "earlier")
    file = earlier / "paramserver/v1/training.proto"
    file.write_text(file.read_text(encoding="utf-8").replace("uint32 protocol", "string protocol"), encoding="utf-8")
    assert 'changed type from "string" to "uint32"' in baseline.breaking_changes(earlier)
