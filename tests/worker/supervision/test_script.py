"""A real worker starts, restarts and ends the processes of a script, as a server without any logic tells it."""

from __future__ import annotations

import hashlib
import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest

from paramserver.models.loading.imported_files import sources_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.grpc_channels import add_port
from paramserver.worker.options import WorkerOptions
from paramserver.worker.supervision import WorkerSupervisor, worker
from paramserver.worker.supervision.own_copy import why_refused
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.forked import Process

#: Prints who it is, and then does what the file `order-PID` says. The notice comes first, because a test may stop the
#: process as soon as it knows who it is.
SCRIPT = """
import json, os, signal, subprocess, sys, time
signal.signal(signal.SIGTERM, lambda *_: (print("saved", child.poll()), sys.exit(143)))
child = subprocess.Popen(["sleep", "1000"])
print("paramserver: take care", file=sys.stderr)
print(json.dumps({**os.environ, "pid": os.getpid(), "child": child.pid, "argv": sys.argv}))
while not os.path.exists(order := f"order-{os.getpid()}"):
    time.sleep(0.01)
exec(open(order).read())
"""


def job_of(folder: Path, file: str = "train.py", **script: Any) -> Job:
    versions = {name: each.digest for name, each in sources_of(file, folder).items()}
    sections = {"task": {"use": file}, "data": {"source": "builtin:linear"}, "script": script, "versions": versions}
    return Job.from_dict(sections)


class Stage(rpc.WorkerServiceServicer):
    """Answers every report with `response`, and keeps what it is told."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.address, self.folder = cluster, f"127.0.0.1:{cluster.port()}", cluster.folder
        (self.folder / "train.py").write_text(SCRIPT)
        self.run(job_of(self.folder, arguments=["--lr", "1"], threads=3))
        self.requests = [pb.ReportRequest()]
        self.output: dict[int, pb.Output] = {}

    def run(self, job: Job, job_id: str = "j", attempt: float = 1.0) -> None:
        self.response = pb.ReportResponse(job_id=job_id, attempt=attempt, job_json=job.to_json(), pause_s=0.01)

    def Report(self, request: pb.ReportRequest, _context: Any) -> pb.ReportResponse:
        self.output = self.output | {each.number: each for each in request.output}
        self.requests.append(request)
        return self.response

    def worker(self, *arguments: str) -> Process:
        return self.cluster.start(
            "worker", "--server", self.address, "--name", "a", "--once", "--accept-code", *arguments
        )

    def text(self, stream: int, process: str | None = None) -> str:
        pieces = [each for each in self.output.values() if each.stream == stream and process in (None, each.process)]
        return (b"\n" if stream == pb.Output.STREAM_NOTICE else b"").join(each.data for each in pieces).decode()

    def place(self, number: int) -> pb.ProcessReport:
        return next(iter(self.requests[-1].processes[number:]), pb.ProcessReport())

    def started(self, number: int, after: dict[str, Any] | None = None) -> dict[str, Any]:
        """Wait for a process in a place, and return what it has printed."""
        old = ("", after and after["PARAMSERVER_PROCESS"])

        def line() -> str:
            text = "" if (name := self.place(number).name) in old else self.text(pb.Output.STREAM_STDOUT, name)
            return text.partition("\n")[0] if "\n" in text else ""

        return dict(json.loads(until(line, f"process {number}")))

    def order(self, process: dict[str, Any], code: str) -> None:
        (file := self.folder / "order").write_text(code)
        file.rename(self.folder / f"order-{process['pid']}")

    def ended(self, number: int) -> pb.ProcessReport:
        until(lambda: self.place(number).HasField("exit_status"), f"the end of process {number}")
        return self.place(number)

    def settle(self) -> None:
        """Wait until the worker has acted on the current response."""
        count = len(self.requests)
        until(lambda: len(self.requests) > count + 5, "further reports")


class NoTraining(rpc.TrainingServiceServicer):
    """Keeps the worker's process for job files waiting."""

    def Train(self, _requests: Any, context: Any) -> None:
        context.abort(grpc.StatusCode.UNAVAILABLE, "only scripts")


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    cluster, server = Cluster(tmp_path), grpc.server(ThreadPoolExecutor(1))
    made = Stage(cluster)
    rpc.add_WorkerServiceServicer_to_server(made, server)  # type: ignore[no-untyped-call]
    rpc.add_TrainingServiceServicer_to_server(NoTraining(), server)  # type: ignore[no-untyped-call]
    add_port(server, made.address)
    server.start()
    yield made
    try:
        cluster.end()
    finally:
        server.stop(0).wait()


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def test_a_worker_outlives_a_restart_that_the_system_refuses(stage: Stage) -> None:
    (base := stage.folder / "base").mkdir()
    (base / "train.py").write_text("import paramserver")
    stage.run(job := job_of(base))
    options = "--base", str(base), "--processes", "1", "--accept-code"
    process = stage.cluster.start("worker", "--server", stage.address, *options)
    stage.ended(0)
    base.rename(stage.folder / "moved")
    stage.run(job, attempt=2.0)
    until(lambda: "a process cannot be started" in stage.text(pb.Output.STREAM_NOTICE), "the notice")
    stage.settle()
    assert process.poll() is None


def test_processes_get_their_settings_and_may_save_before_their_children_are_killed(stage: Stage) -> None:
    process = stage.worker("--processes", "2")
    first, second = stage.started(0), stage.started(1)
    assert second["argv"] == ["train.py", "--lr", "1"]
    names = "PARAMSERVER_SERVER", "PARAMSERVER_JOB", "PARAMSERVER_LOCAL_RANK", "OMP_NUM_THREADS"
    assert [second[name] for name in names] == [stage.address, "j", "1", "3"]
    assert second["PARAMSERVER_PROCESS"].startswith("a/1#")
    stage.response = pb.ReportResponse(ended=pb.JobEnded(job_id="j", status=pb.JOB_STATE_STOPPED))
    assert process.wait(30) == 0
    # `print` writes a line in several pieces, and those of two processes can alternate.
    for each in first, second:
        assert stage.text(pb.Output.STREAM_STDOUT, each["PARAMSERVER_PROCESS"]).count("saved None\n") == 1
    assert (stage.text(pb.Output.STREAM_NOTICE), stage.text(pb.Output.STREAM_STDERR)) == ("take care\ntake care", "")
    assert not any(each.HasField("exit_status") for request in stage.requests for each in request.processes)
    until(lambda: not is_running(first["child"]) and not is_running(second["child"]), "the children to die")


@pytest.mark.parametrize(
    ("processes", "inherited", "gpus"),
    [
        (2, {"CUDA_VISIBLE_DEVICES": "5,GPU-a"}, ["5", "GPU-a"]),
        (1, {"CUDA_VISIBLE_DEVICES": "5,7", "LOCAL_RANK": "1", "RANK": "3", "WORLD_SIZE": "4"}, ["7"]),
    ],
)
def test_each_process_gets_its_gpu_and_no_rank_for_other_libraries(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, processes: int, inherited: dict[str, str], gpus: list[str]
) -> None:
    for name, value in inherited.items():
        monkeypatch.setenv(name, value)
    stage.worker("--processes", str(processes))
    started = [stage.started(number) for number in range(processes)]
    assert [each["CUDA_VISIBLE_DEVICES"] for each in started] == gpus
    assert not any(name in each for each in started for name in ("LOCAL_RANK", "RANK", "WORLD_SIZE"))


def test_files_are_noted_as_a_script_has_first_read_them_and_another_sitecustomize_still_runs(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    (own := stage.folder / "site").mkdir()
    (own / "sitecustomize.py").write_text("import os\nos.environ['CUSTOMISED'] = str(os.getpid())")
    (stage.folder / "read.yaml").touch()
    monkeypatch.setenv("PYTHONPATH", str(own), prepend=os.pathsep)
    stage.worker()
    process = stage.started(0)
    assert process["CUSTOMISED"] == str(process["pid"])
    edit = "os.system('echo edited | tee read.yaml >> layers.py')"
    (stage.folder / "layers.py").touch()
    stage.order(
        process,
        f"import layers; open('read.yaml'), open('out.json', 'w'), {edit}, open('read.yaml'), "
        "print(json.dumps(sys.modules['sitecustomize'].opened))",
    )
    assert stage.ended(0).exit_status == 0
    opened = json.loads(stage.text(pb.Output.STREAM_STDOUT).splitlines()[-1])
    empty = hashlib.sha256().hexdigest()
    assert [opened[str(stage.folder / name)] for name in ("read.yaml", "layers.py", "out.json")] == [empty, empty, ""]


def test_only_a_death_by_a_signal_uses_up_a_restart(stage: Stage) -> None:
    stage.worker("--restarts", "1")
    stage.order(first := stage.started(0), "sys.exit(75)")
    os.kill((second := stage.started(0, first))["pid"], signal.SIGKILL)
    os.kill(stage.started(0, second)["pid"], signal.SIGKILL)
    assert stage.ended(0).exit_status == -signal.SIGKILL
    deaths = [line for line in stage.text(pb.Output.STREAM_NOTICE).splitlines() if line != "take care"]
    assert deaths == ["process 0 of worker a was killed by signal 9; it is restarted (1 of 1)"]
    assert not is_running(second["child"])


def test_a_failure_is_final_until_the_next_attempt_which_keeps_the_live_processes(stage: Stage) -> None:
    stage.worker("--processes", "2")
    first, second = stage.started(0), stage.started(1)
    stage.order(first, "raise ValueError('wrong shape')")
    failed = stage.ended(0)
    assert failed.exit_status == 1
    assert failed.error.startswith("Traceback")
    assert failed.error.endswith("ValueError: wrong shape")
    # A server that has lost its disk.
    running, stage.response = stage.response, pb.ReportResponse()
    stage.settle()
    running.attempt = 2.0
    stage.response = running
    stage.started(0, first)
    assert stage.started(1) == second
    assert is_running(second["pid"])


def test_the_server_can_restart_a_stopped_process_and_one_that_has_ended(stage: Stage) -> None:
    stage.worker("--processes", "2")
    first, second = stage.started(0), stage.started(1)
    os.kill(first["pid"], signal.SIGSTOP)
    stage.order(second, "")
    assert stage.ended(1).exit_status == 0
    stage.response.restart.update(
        {first["PARAMSERVER_PROCESS"]: "it hangs", second["PARAMSERVER_PROCESS"]: "take over"}
    )
    stage.started(0, first)
    stage.started(1, second)
    assert not is_running(first["pid"])
    hangs = f"process {first['PARAMSERVER_PROCESS']}: it hangs; it is restarted (1 of 20)"
    assert {hangs, "take over"} <= {*stage.text(pb.Output.STREAM_NOTICE).splitlines()}


def test_a_worker_in_a_program_runs_only_its_own_command_and_as_many_processes_as_needed(
    stage: Stage, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    own = "j", job_of(stage.folder, arguments=["mine"])
    options = WorkerOptions(stage.address, "a", str(stage.folder), processes=6, is_automatic=True, is_unrestricted=True)
    with WorkerSupervisor(options, job=own) as running:
        last = stage.started(3)
        assert (Path(last["argv"][0]).name, *last["argv"][1:]) == ("train.py", "mine")
        assert len(stage.requests[-1].processes) == 4
        assert stage.requests[-1].planned == 4
        stage.response.further = 1
        stage.started(4)
        assert len(stage.requests[-1].processes) == 5
        monkeypatch.setattr(worker, "ORPHAN_TIMEOUT_S", 0.0)
        stage.response = pb.ReportResponse(pause_s=0.01)
        until(lambda: not is_running(last["pid"]), "a process without a job to end")
        running.check()
    assert capfd.readouterr() == ("", "")


def test_a_worker_with_shards_refuses_scripts(stage: Stage) -> None:
    stage.worker("--shards", "0")
    assert "runs no scripts" in until(lambda: stage.requests[-1].refusal, "a refusal")
    assert not stage.requests[-1].processes


def test_a_worker_runs_its_own_copy_only_if_that_is_the_submitted_script(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import net")
    (tmp_path / "net.py").write_text("")
    good = job_of(tmp_path)
    assert not why_refused(good, tmp_path)
    assert not why_refused(job_of(tmp_path, module="train"), tmp_path)
    assert "has no train.py" in why_refused(job_of(tmp_path, module="net"), tmp_path)
    assert "has no missing.py" in why_refused(job_of(tmp_path, "missing.py"), tmp_path)
    (tmp_path / "net.py").write_text("import paramserver.torch")
    assert why_refused(good, tmp_path).startswith(f"net.py in {tmp_path} is not the file that was submitted")
