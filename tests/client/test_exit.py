"""An interrupted client exits and leaves its job running, wherever the signal arrives."""

from __future__ import annotations

import json
import signal
import sys
import tomllib

import pytest

from tests.support.processes import forked
from tests.support.processes.cluster import DEADLINE_S, Cluster, subprocess_env

ENDLESS = """
task.use = "linear_regression"
data.source = "builtin:linear"
train.steps = 100_000_000
"""

#: The command line. It handles SIGHUP at the first `event` of the profiler at which `condition` holds.
INTERRUPTED = """
import signal, sys
from paramserver.cli.app import main

def interrupt(frame, event, function):
    name, caller = frame.f_code.co_name, frame.f_back and frame.f_back.f_code.co_name
    if {condition}:
        sys.setprofile(None)
        signal.getsignal(signal.SIGHUP)(signal.SIGHUP, frame)

sys.setprofile(interrupt)
main()
"""

#: These name private functions. If a library renames one, no signal is sent, and the test times out.
PLACES = {
    "start of the copy": 'name == "start" and caller == "_copy_if_due"',
    "released lock": 'caller == "_wait_once" and event == "c_return" and function.__name__ == "_release_save"',
}

#: Exits while gRPC's thread holds the lock of a cancelled call. On a busy machine, that happens by chance.
STALLED = """
import gc, sys, threading
import grpc
from paramserver.v1.paramserver_pb2 import WatchRequest
from paramserver.v1.paramserver_pb2_grpc import ControlServiceStub
from paramserver.wire.transport.grpc_channels import open_channel

may_stall, is_stalled = threading.Event(), threading.Event()

def stall(frame, event, _function):
    if event == "call" and frame.f_code.co_name == "handle_event" and frame.f_locals["state"].cancelled:
        may_stall.wait()
        with frame.f_locals["state"].condition:
            is_stalled.set()
            threading.Event().wait()

def cancel_a_call():
    call = ControlServiceStub(open_channel(sys.argv[1])).Watch(WatchRequest())
    next(call)
    call.cancel()
    try:
        next(call)
    except grpc.RpcError:
        # The call has raised itself, so it is in a reference cycle, and lives until the last garbage collection.
        pass

gc.set_threshold(0)
threading.setprofile(stall)
cancel_a_call()
may_stall.set()
is_stalled.wait()
"""


def test_a_client_exits_while_the_thread_of_grpc_holds_the_lock_of_a_call(cluster: Cluster) -> None:
    control = cluster.server()
    control.submit(tomllib.loads(ENDLESS))
    forked.run([sys.executable, "-c", STALLED, control.address], env=subprocess_env(), timeout=DEADLINE_S, check=True)


@pytest.mark.parametrize("place", PLACES)
def test_a_signal_inside_a_library_interrupts_the_client_and_the_job_continues(cluster: Cluster, place: str) -> None:
    control = cluster.server("127.0.0.1:0", "--state", "state")
    cluster.workers(control, "w")
    (cluster.folder / "job.toml").write_text(ENDLESS)
    program = INTERRUPTED.format(condition=PLACES[place])
    command = [sys.executable, "-c", program, "train", "job.toml", "--server", control.address, "--run", "run"]
    ended = forked.run(
        command, cwd=cluster.folder, env=subprocess_env(), capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert ended.returncode == 128 + signal.SIGHUP, ended.stderr
    assert "interrupted; the job continues" in ended.stderr
    assert "Traceback" not in ended.stderr
    assert json.loads((cluster.folder / "run/result.json").read_text())["status"] == "interrupted"
    assert control.running()
