"""Real servers, workers and clients refuse a peer without the key before they run or reveal anything."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import ssl
import threading
from pathlib import Path

import grpc
import numpy as np
import pytest

from paramserver import Client
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError, Unreachable
from paramserver.wire.security.certificates import certificate_for
from paramserver.wire.security.keys import (
    FILE_VARIABLE,
    INSECURE,
    KEY_VARIABLE,
    change_key,
    encoded_key,
    ensure_key,
    new_key,
    own_key,
)
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, signal_family, until
from tests.support.processes.servers import changed_server
from tests.support.server.unary_job import UnaryJob
from tests.support.workloads.marked_model import MARKED
from tests.support.workloads.regression import data, job

#: Credentials of a peer that does not have our key.
WRONG_KEYS = pytest.mark.parametrize("theirs", [new_key(), INSECURE], ids=["another-key", "no-key"])


@WRONG_KEYS
def test_a_client_without_the_key_gets_no_answer(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, theirs: str
) -> None:
    control = cluster.server()
    monkeypatch.setenv(KEY_VARIABLE, theirs)
    with Client(control.address) as client:
        for call in (client.status, client.stop, client.pull):
            with pytest.raises(RequestError, match=r"has a different key|accepts only connections with its key"):
                call()


@pytest.mark.exhaustive
@WRONG_KEYS
def test_a_worker_reveals_nothing_to_a_fake_server(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, theirs: str
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv(KEY_VARIABLE, theirs)
        false = cluster.server()
    status, said = cluster.run("worker", "--server", false.address, "--name", "honest")
    assert status == 2
    assert "has a different key" in said or "runs without encryption" in said


@pytest.fixture
def old_key_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use a key from a file, as users do. Return the file that holds the old key after a key change."""
    monkeypatch.delenv(KEY_VARIABLE)
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "key"))
    ensure_key()
    return tmp_path / "key.old"


@pytest.mark.long
def test_a_running_server_accepts_a_changed_key_and_the_old_one_until_that_is_deleted(
    cluster: Cluster, old_key_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, address = encoded_key(), cluster.server().address

    def is_accepted(key: str) -> bool:
        with monkeypatch.context() as patch:
            patch.setenv(KEY_VARIABLE, key)
            with Client(address) as client:
                return bool(client.status())

    change_key()
    for key in (old, encoded_key()):
        assert is_accepted(key)
    old_key_file.unlink()
    assert is_accepted(encoded_key())
    with pytest.raises(RequestError, match="has a different key"):
        is_accepted(old)


def test_a_running_client_and_worker_learn_that_their_key_has_become_invalid(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    data(cluster.folder)
    control = cluster.server()
    (worker,) = cluster.workers(control, "w")
    control.submit(job(train__steps=1_000_000))
    with Client(control.address, timeout_s=DEADLINE_S) as client:
        updates = client.watch()
        next(updates)
        control.process.kill()
        control.process.wait()
        with monkeypatch.context() as patch:
            patch.setenv(KEY_VARIABLE, new_key())
            cluster.server(control.address)
        # The job may continue, so this is neither a job error nor a request error.
        with pytest.raises(Unreachable, match="has a different key"):
            list(updates)
    assert worker.wait(DEADLINE_S) == 2
    assert "has a different key" in cluster.logs()


@pytest.mark.long
def test_a_running_client_uses_the_new_key_of_its_user(cluster: Cluster, old_key_file: Path) -> None:
    control = cluster.server()
    with Client(control.address) as client:
        client.status()
        change_key()
        old_key_file.unlink()
        control.process.kill()
        control.process.wait()
        cluster.server(control.address)
        assert client.status().state == "idle"


#: The server reads its key files only during calls, and records each read.
_NOTING_KEY_READS = (
    "from paramserver.server.rpc import guard; guard._KEY_CHECK_INTERVAL_S = 1e6; read = guard.accepted_keys; "
    "guard.accepted_keys = lambda: open('reads', 'ab', 0).write(b'x') and read()"
)


@pytest.mark.usefixtures("old_key_file")
def test_pull_and_push_read_the_key_files_only_for_a_new_key(cluster: Cluster) -> None:
    control = changed_server(cluster, _NOTING_KEY_READS)
    job = UnaryJob(control, workers=1).create()
    reads = (cluster.folder / "reads").read_text()
    for _ in range(3):
        assert job.push(0, job.pull(0), [1, 1]).counted
    assert (cluster.folder / "reads").read_text() == reads
    change_key()
    job.control = Control(control.address, control.process)
    cluster.controls.append(job.control)
    assert job.pull(0).step == 3


def test_a_deleted_key_cannot_pull_on_its_open_connection(cluster: Cluster, old_key_file: Path) -> None:
    job = UnaryJob(cluster.server(), workers=1).create()
    change_key()
    old_key_file.unlink()

    def is_refused() -> bool:
        try:
            job.pull(0)
        except grpc.RpcError as error:
            return "the server's key has changed" in error.details()
        return False

    until(is_refused, "the refusal")


class PacketSniffer(threading.Thread):
    """Reads every packet on the loopback interface and searches for given bytes."""

    def __init__(self, wanted: bytes) -> None:
        super().__init__()
        self._wanted = wanted
        self._over = threading.Event()
        self.found = False
        try:
            self._packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
        except PermissionError:
            pytest.skip("only root may read packets")
        self._packets.bind(("lo", 0))
        self._packets.settimeout(0.05)

    def run(self) -> None:
        while not self._over.is_set():
            with contextlib.suppress(TimeoutError):
                self.found = self.found or self._wanted in self._packets.recv(1 << 17)

    def __enter__(self) -> PacketSniffer:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self.join()
        self._packets.close()


@pytest.mark.exhaustive
@pytest.mark.parametrize("transport", ["grpc", "stream"])
@pytest.mark.parametrize("key", [INSECURE, new_key()], ids=["insecure", "key"])
def test_an_eavesdropper_sees_no_parameters(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, transport: str, key: str
) -> None:
    monkeypatch.setenv(KEY_VARIABLE, key)
    data(cluster.folder)
    control = cluster.server()
    # The sniffer also sees parallel tests, some without a key. No other test uses this server's port.
    mark = 0.123456789 + int(control.address.rsplit(":", 1)[1])
    (cluster.folder / "marked.py").write_text(MARKED.replace("0.123456789", repr(mark)), encoding="utf-8")
    cluster.worker(control, "w0", "--transport", transport)
    with PacketSniffer(np.full(16, mark, np.float32).tobytes()) as listener:
        control.submit(job(task__use="marked.py:Marked", train__steps=10**6, train__dtype="float32"))
        # The kernel drops packets if the sniffer is too slow, so it may need more steps.
        control.when(lambda status: status.version >= 5 and (listener.found or key != INSECURE))
    assert listener.found == (key == INSECURE)


def test_tools_see_tls_1_3_and_nothing_without_a_certificate(cluster: Cluster, tmp_path: Path) -> None:
    host, port = cluster.server().address.rsplit(":", 1)
    key = own_key()
    assert key is not None
    own = certificate_for(key)
    for is_friend in (True, False):
        context = ssl.create_default_context(cadata=own.authority.decode())
        context.set_alpn_protocols(["h2"])
        if is_friend:
            (tmp_path / "pem").write_bytes(own.private_key + own.certificate)
            context.load_cert_chain(tmp_path / "pem")
        with (
            socket.create_connection((host, int(port)), 10) as connection,
            context.wrap_socket(connection, server_hostname="paramserver") as secure,
        ):
            assert secure.version() == "TLSv1.3"
            secure.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0]))
            if is_friend:
                assert secure.recv(9)[3] == 4, "the settings of HTTP/2"
            else:
                with contextlib.suppress(ssl.SSLError, ConnectionError):
                    assert secure.recv(9) == b""


@pytest.fixture
def start_restricted_worker(cluster: Cluster) -> Control:
    control = cluster.server()
    data(cluster.folder)
    (cluster.folder / "clicks.py").write_text("import os\nfrom os import system\n", encoding="utf-8")
    (cluster.folder.parent / "outside.py").write_text(MARKED, encoding="utf-8")
    cluster.workers(control, "w0")
    return control


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "use",
    [
        "os:system",
        "subprocess:run",
        "subprocess:Popen",
        "clicks.py:system",
        "clicks.py:os.system",
        "../outside.py:Marked",
        "{above}/outside.py:Marked",
        "paramserver.system.supervisor:LocalProcess",
    ],
)
def test_a_job_runs_no_code_that_the_worker_did_not_allow(
    cluster: Cluster, start_restricted_worker: Control, use: str
) -> None:
    mark = cluster.folder / "was-here"
    tables = job(task__use=use.format(above=cluster.folder.parent))
    tables["task"]["options"] = {"command": f"touch {mark}", "args": ["touch", str(mark)]}
    start_restricted_worker.submit(tables)
    last = start_restricted_worker.finish()
    assert last.state == "failed"
    assert "--allow" in last.reason or "--base" in last.reason or "has no 'os.system'" in last.reason
    assert not mark.exists()


@pytest.mark.long
@pytest.mark.parametrize("source", ["/etc/passwd", "../secret.csv"])
def test_a_job_reads_nothing_outside_the_base_and_no_cell_leaves_the_worker(
    cluster: Cluster, start_restricted_worker: Control, source: str
) -> None:
    (cluster.folder.parent / "secret.csv").write_text("x,y\n1,2\n3,hidden\n", encoding="utf-8")
    start_restricted_worker.submit(job(data__source=source))
    last = start_restricted_worker.finish()
    assert last.state == "failed"
    assert "--allow-path" in last.reason
    (cluster.folder / "own.csv").write_text("x,y\n1,2\nhidden,4\n5,6\n7,8\n9,10\n", encoding="utf-8")
    start_restricted_worker.submit(job(data__source="own.csv"))
    last = start_restricted_worker.finish()
    assert last.state == "failed"
    assert "own.csv" in last.reason
    assert "hidden" not in json.dumps(last.reason)


@pytest.mark.long
def test_readers_of_one_version_share_a_copy(cluster: Cluster) -> None:
    """A client that pulls and never reads costs the server no extra memory."""
    data(cluster.folder)
    (cluster.folder / "wide.py").write_text(MARKED.replace("50_000", "5_000_000"), encoding="utf-8")
    control = cluster.server()
    (worker,) = cluster.workers(control, "w0")
    control.submit(job(task__use="wide.py:Marked", train__steps=10**6, train__dtype="float32"))
    control.when(lambda status: status.version > 0)
    signal_family(worker, signal.SIGSTOP)

    def memory() -> int:
        lines = Path(f"/proc/{control.process.pid}/status").read_text(encoding="utf-8").splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmRSS"))

    control.theta()
    before = memory()
    pulls = [control.stub.Pull(pb.PullRequest(), timeout=60) for _ in range(20)]
    for pull in pulls:
        next(pull)
    assert memory() - before < 10 * 20_000_000
    for pull in pulls:
        pull.cancel()
