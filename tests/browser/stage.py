"""Stages faults with real processes. The job is the same in every scene, so only the page gives the cause away."""

from __future__ import annotations

import json
import os
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.address import split_address
from tests.support.dashboard.process import start_dashboard
from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, subprocess_env, until
from tests.support.processes.forked import Process

FAULTS = ("slow-worker", "slow-link", "no-workers", "full-disk", "diverging-loss")

#: A gradient and θ have 77 kB each, so the slow link needs 0.4 s for both.
LINK_BYTES_PER_S = 400_000


def job(fault: str = "none", shards: int = 4) -> dict[str, Any]:
    """Return the job of a scene. It is too long to end by itself."""
    optimizer = {"name": "sgd", "learning_rate": 0.03}
    if fault == "diverging-loss":
        # The rate grows until the loss, which falls at first, rises again.
        optimizer = {"name": "sgd", "learning_rate": 20.0, "warmup_steps": 1500}
    data = {"source": "builtin:digits/train", "validation": "builtin:digits/test", "standardize": True}
    return {
        "task": {"use": "staged_model.py:Digits"},
        "data": {**data, "shards": shards, "batch_size": max(2, 64 // shards), "validate_every": 1},
        "train": {"steps": 20_000},
        "optimizer": optimizer,
        "server": {"snapshot_every_s": 2},
    }


def submit(control: Control, settings: dict[str, Any], name: str, user: str = "alice@laptop") -> None:
    """Submit a job under a name. Its id has characters that a link must quote."""
    request = pb.SubmitRequest(job_id=f"{name} &#ü", job_json=json.dumps(settings), name=name, user=user)
    control.stub.Submit(request, timeout=DEADLINE_S)


def start_worker(cluster: Cluster, server: str, name: str, gradient_s: float, *options: str) -> Process:
    """Start a worker that needs `gradient_s` for a gradient of `job`."""
    if not (cluster.folder / "staged_model.py").exists():
        shutil.copy(Path(__file__).with_name("staged_model.py"), cluster.folder)
    with patch.dict(os.environ, GRADIENT_S=str(gradient_s), OPENBLAS_NUM_THREADS="1"):
        return cluster.start("worker", "--server", server, "--name", name, "--base", str(cluster.folder), *options)


def has_namespaces() -> bool:
    """Return whether this user may mount a small disk for one process."""
    command = ["unshare", "-rm", "mount", "-t", "tmpfs", "none", tempfile.gettempdir()]
    return shutil.which("unshare") is not None and not subprocess.run(command, capture_output=True).returncode


def _server_on_small_disk(cluster: Cluster, state: Path) -> Control:
    state.mkdir()
    file, mount = cluster.folder / "address", 'mount -t tmpfs -o size=4m,mode=700 none "$0" && exec "$@"'
    server = sys.executable, "-m", "paramserver.server", "--listen", "127.0.0.1:0", "--address-file", str(file)
    command = ["unshare", "-rm", "sh", "-c", mount, str(state), *server, "--state", str(state)]
    with (cluster.folder / "server.log").open("wb") as log:
        cluster.processes.append(subprocess.Popen(command, env=subprocess_env(), stdout=log, stderr=log))
    until(file.exists, "the server's address")
    cluster.controls.append(Control(file.read_text(encoding="utf-8"), cluster.processes[-1]))
    return cluster.controls[-1]


@contextmanager
def _full_disk(server: Process, state: Path) -> Iterator[None]:
    """Keep the server's small disk full. Without namespaces, limit the size of the server's files instead."""
    if not has_namespaces():
        resource.prlimit(server.pid, resource.RLIMIT_FSIZE, (50_000, 50_000))
        yield
        return
    ended = threading.Event()

    def fill() -> None:
        with Path(f"/proc/{server.pid}/root{state}/ballast").open("wb", buffering=0) as file:
            # The server frees space whenever it deletes an old snapshot.
            while not ended.wait(0.01):
                with suppress(OSError):
                    file.write(bytes(1 << 20))

    thread = threading.Thread(target=fill)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _slowly(data: bytes) -> bytes:
    time.sleep(len(data) / LINK_BYTES_PER_S)
    return data


@contextmanager
def proxy_to(server: str, change: Callable[[bytes], bytes]) -> Iterator[str]:
    """Yield the address of a TCP proxy, which passes the bytes of both directions through `change`."""
    ends = [socket.create_server(("127.0.0.1", 0))]

    def forward(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 14):
                target.sendall(change(data))
            target.shutdown(socket.SHUT_WR)

    def accept() -> None:
        with suppress(OSError):
            while True:
                ends.append(near := ends[0].accept()[0])
                ends.append(far := socket.create_connection(split_address(server)))
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=forward, args=pair, daemon=True).start()

    accepting = threading.Thread(target=accept)
    accepting.start()
    try:
        yield f"127.0.0.1:{ends[0].getsockname()[1]}"
    finally:
        ends[0].shutdown(socket.SHUT_RDWR)
        accepting.join()
        for end in ends:
            with suppress(OSError), end:
                end.shutdown(socket.SHUT_RDWR)


@contextmanager
def staged(cluster: Cluster, fault: str) -> Iterator[tuple[str, Control]]:
    """Run a job with a fault, which hits `gpu-server-3` if it hits one worker. Yield the link and the server."""
    state = cluster.folder / "state"
    on_small_disk = fault == "full-disk" and has_namespaces()
    control = (
        _server_on_small_disk(cluster, state) if on_small_disk else cluster.server("127.0.0.1:0", "--state", str(state))
    )
    link, _ = start_dashboard(cluster, control.address)
    workers, gradient_s = 4, 0.04
    names = [f"gpu-server-{number + 1}" for number in range(0 if fault == "no-workers" else workers)]
    with proxy_to(control.address, _slowly) as proxy:
        for name in names:
            if (name, fault) == ("gpu-server-3", "slow-link"):
                start_worker(cluster, proxy, name, gradient_s, "--transport", "grpc")
            else:
                factor = 8 if (name, fault) == ("gpu-server-3", "slow-worker") else 1
                start_worker(cluster, control.address, name, factor * gradient_s)
        control.joined(*names)
        submit(control, job(fault, workers), "digits-mlp")
        if fault == "slow-worker":
            submit(control, job(), "digits-mlp-wider-layers", "bob@desk")
        if fault != "full-disk":
            yield link, control
            return
        control.when(lambda status: status.version > 0)
        with _full_disk(control.process, state):
            yield link, control
