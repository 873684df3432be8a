import socket
from pathlib import Path

import pytest

from paramserver import Client, connect
from paramserver.wire.errors import RequestError, Unreachable
from paramserver.wire.transport.address import (
    address_for_clients,
    addresses_of,
    check_address,
    is_loopback,
    likely_cause,
)


@pytest.mark.parametrize(
    "address", ["localhost:1", "10.0.0.1:50051", "a-b.c_d:65535", "[::1]:80", "unix:/tmp/x y.sock"]
)
def test_valid_addresses_are_accepted_unchanged(address: str) -> None:
    assert check_address(address) == address


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":80", "host:0", "host:65536", "host:x", "unix:", "http://host:80", "a b:80"]
)
def test_malformed_addresses_are_refused_by_name(address: str) -> None:
    with pytest.raises(RequestError, match="address") as caught:
        check_address(address)
    assert repr(address) in str(caught.value)


@pytest.mark.parametrize(
    ("address", "hint"),
    [
        ("10.0.0.1", "the port is missing, so try '10.0.0.1:50051'"),
        ("host:", "the port is missing, so try 'host:50051'"),
        ("50051", "the host is missing, so try '127.0.0.1:50051'"),
        (":7000", "the host is missing, so try '127.0.0.1:7000'"),
        ("http://host:80/", "leave out 'http://', as in 'host:80'"),
        ("grpc://host:80", "leave out 'grpc://', as in 'host:80'"),
        ("fd00::1:50051", "an IPv6 address needs brackets and a port"),
        ("host:99999", "the port must be a number from 1 to 65535"),
    ],
)
def test_common_mistakes_are_reported_with_a_remedy(address: str, hint: str) -> None:
    for refuse in (check_address, Client, lambda address: connect(address, "job", rank=0, timeout_s=0)):
        with pytest.raises(RequestError) as caught:
            refuse(address)
        assert hint in str(caught.value)


def test_an_address_from_a_file_or_a_function_is_read_each_time(tmp_path: Path) -> None:
    file = tmp_path / "address"
    with pytest.raises(Unreachable, match=r"there is no server address in .*No such file"):
        addresses_of(f"@{file}")
    file.write_text("a:1\n")
    assert addresses_of(f"@{file}") == ["a:1"]
    file.write_text("b:2,c:3")
    assert addresses_of(f"@{file}") == addresses_of(lambda: "b:2,c:3") == ["b:2", "c:3"]
    with pytest.raises(Unreachable, match="not known yet"):
        addresses_of(lambda: "")


def test_the_likely_cause_of_an_unreachable_server_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as here:
        port = here.getsockname()[1]
        assert likely_cause(f"127.0.0.1:{port}") == ""
        nowhere = f"127.0.0.2:{port}"
        advice = likely_cause(nowhere)
        assert "start it again with the same --listen and --state" in advice
        # Other machines must not reach a server that was meant for this one.
        assert advice.endswith(f"paramserver serve --listen {nowhere}")
        # This is how a server on the loopback address looks from another machine.
        monkeypatch.setattr("paramserver.wire.transport.address.is_loopback", lambda _: False)
        assert f"start it there with --listen 0.0.0.0:{port}, and with the same --state" in likely_cause(nowhere)
    assert "no such socket" in likely_cause("unix:/nowhere")


def test_an_unknown_host_name_is_reported_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with Client("nowhere:1", timeout_s=100) as client, pytest.raises(Unreachable, match="know the name 'nowhere'"):
        client.status()


def test_loopback_addresses_are_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [is_loopback(address) for address in ("127.0.0.1:1", "[::1]:1", "0.0.0.0:1")] == [True, True, False]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(2, 1, 6, "", ("127.0.1.1", 1))])
    assert is_loopback("box:1")


@pytest.mark.parametrize(
    ("known", "advertised"),
    [
        (["10.0.0.1", "fd00::1"], "10.0.0.1:9"),
        (["127.0.1.1", "fe80::1", "fd00::1"], "[fd00::1]:9"),
        (["172.17.0.1", "10.0.0.1"], "box:9"),
        (["127.0.1.1"], "box:9"),
    ],
)
def test_a_server_advertises_its_only_address_or_else_its_name(
    known: list[str], advertised: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def look_up(_name: str, _port: None, family: int) -> list[tuple[object, ...]]:
        return [(family, 1, 6, "", (host, 0)) for host in known if (":" in host) == (family == socket.AF_INET6)]

    monkeypatch.setattr(socket, "gethostname", lambda: "box")
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    assert address_for_clients("0.0.0.0:9") == address_for_clients("[::]:9") == advertised
