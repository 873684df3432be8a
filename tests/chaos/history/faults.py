"""Injects faults. Each function begins a fault, and leaves its repair on an `ExitStack`."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil

from tests.chaos.history.cluster import Cluster, Node

#: The only deadline that can fail a run: the longest time without progress, once all faults are repaired.
STALL_S = 120.0
#: The longest wait for a fault to take effect. If it is too short, a run tests less, but does not fail.
EFFECT_S = 10.0


def inject(name: str, cluster: Cluster, node: Node, repair: ExitStack) -> bool:
    """Begin a fault, and return whether it took effect. It has none if its process is already down."""
    if node.process is None:
        return False
    match name:
        case "kill":
            node.kill()
        case "kill all servers":
            for server in cluster.servers:
                server.kill()
        case "kill during a save":
            return _kill_during_save(cluster, node)
        case "terminate":
            _terminate(cluster, node)
        case "pause":
            node.send(signal.SIGSTOP)
            repair.callback(node.send, signal.SIGCONT)
        case "cut":
            assert node.machine is not None
            node.machine.unplug()
            repair.callback(node.machine.plug)
        case "power off":
            _power_off(cluster, node, repair)
        case "full disk":
            return _limit(cluster, node, resource.RLIMIT_FSIZE, 0, repair)
        case "no descriptors":
            return _limit(cluster, node, resource.RLIMIT_NOFILE, 3, repair)
        case _:
            node.kill()
            return _change_file(name, node, repair)
    return True


def _ready_server(cluster: Cluster, node: Node) -> psutil.Process | None:
    """Wait until a server has started, and return its process; None if that takes too long."""
    if not cluster.wait(EFFECT_S, node.address_file.exists) or node.process is None:
        return None
    process = psutil.Process(node.process.pid)
    # On a machine, the server is a child of `nsenter`.
    return process if node.machine is None else next(iter(process.children()), None)


def _kill_during_save(cluster: Cluster, node: Node) -> bool:
    if (process := _ready_server(cluster, node)) is None:
        return False
    unfinished = node.state / "snapshot.partial"
    deadline = time.monotonic() + 2
    while time.monotonic() < deadline:
        if unfinished.exists():
            # `node.kill` alone would often come too late.
            _unless_gone(process.kill)
            break
        time.sleep(0.0002)
    node.kill()
    return unfinished.exists()


def _terminate(cluster: Cluster, node: Node) -> None:
    assert node.process is not None
    node.send(signal.SIGTERM)
    node.send(signal.SIGCONT)
    try:
        node.process.wait(STALL_S)
    except subprocess.TimeoutExpired:
        cluster.history.record("stall", text=f"{node.name} has not exited after SIGTERM")
    node.kill()


def _power_off(cluster: Cluster, node: Node, repair: ExitStack) -> None:
    """End a machine without closing its connections. Unlike a real power failure, this keeps unsynced writes."""
    assert node.machine is not None
    node.machine.power_off()
    for each in cluster.nodes.values():
        if each.machine is node.machine:
            each.kill()
            each.holds += 1
            repair.callback(_release, each)
    repair.callback(node.machine.power_on)


def _release(node: Node) -> None:
    node.holds -= 1


def _limit(cluster: Cluster, node: Node, kind: int, limit: int, repair: ExitStack) -> bool:
    # Python itself cannot start under these limits.
    if (process := _ready_server(cluster, node)) is None:
        return False
    before = process.rlimit(kind)
    process.rlimit(kind, (limit, before[1]))
    repair.callback(_unless_gone, process.rlimit, kind, before)
    return True


def _change_file(name: str, node: Node, repair: ExitStack) -> bool:
    pattern = "server.json" if name == "damaged server.json" else "*.safetensors"
    files = [*node.state.glob(pattern)]
    if not files:
        return False
    file = max(files)
    match name:
        case "damaged server.json":
            _flip_bit(file)
        case "damaged snapshot":
            _flip_bit(file)
            # A server that can fall back moves the file away. Otherwise it needs the intact file again.
            repair.callback(_unless_gone, _flip_bit, file)
        case "hidden snapshot":
            hidden = file.rename(node.folder / "hidden")
            repair.callback(hidden.rename, file)
        case "unreadable snapshot":
            repair.callback(_unless_gone, file.chmod, file.stat().st_mode)
            file.chmod(0)
            if node.machine is not None or os.geteuid() == 0:
                # Root could read the file anyway.
                repair.callback(setattr, node, "command", node.command)
                node.command = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", *node.command]
    return True


def _flip_bit(file: Path) -> None:
    with file.open("r+b") as opened:
        middle = opened.seek(0, os.SEEK_END) // 2
        (byte,) = os.pread(opened.fileno(), 1, middle)
        os.pwrite(opened.fileno(), bytes([byte ^ 1]), middle)


def _unless_gone(action: Callable[..., object], *arguments: object) -> None:
    with suppress(FileNotFoundError, psutil.NoSuchProcess):
        action(*arguments)
