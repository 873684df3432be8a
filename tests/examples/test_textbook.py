"""The textbook's server and workers compute what paramserver computes, and fail as docs/textbook.md says."""

from __future__ import annotations

import ast
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.v1.pull_push_pb2 import PullRequest
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from tests.support.processes.cluster import DEADLINE_S, Cluster, listens, until
from tests.support.processes.forked import Process

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "examples/textbook").glob("*.py"))
PROTO = Path("protos/paramserver/v1/pull_push.proto")
PAGE = (ROOT / "docs/textbook.md").read_text(encoding="utf-8")
X, Y = np.loadtxt(ROOT / "examples/line.csv", delimiter=",", skiprows=1).T
#: θ is still far from the minimum after this many steps, so it depends on every one of them.
FEW_STEPS = 20


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


class Textbook:
    """A copy of the example that a test may edit, and its processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "examples/textbook"
        self.folder.mkdir(parents=True)
        for source in SOURCES:
            shutil.copy(source, self.folder)
        shutil.copy(ROOT / "examples/line.csv", self.folder.parent)
        (folder / PROTO.parent).mkdir(parents=True)
        shutil.copy(ROOT / PROTO, folder / PROTO)
        self.logs: dict[subprocess.Popen[bytes], Path] = {}
        self.port = "0"

    def edit(self, diff: str) -> None:
        """Make a change that the page shows; it must fit in exactly one place."""
        lines = diff.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
        texts = {path: path.read_text(encoding="utf-8") for path in self.folder.glob("*.py")}
        (path,) = [path for path, text in texts.items() for _ in range(text.count("\n" + old))]
        path.write_text(texts[path].replace(old, new), encoding="utf-8")

    def server(self) -> subprocess.Popen[bytes]:
        server = self._start("server.py", "--port", "0")
        self.port = self.printed(server, r"listening on port (\d+)\n")[1]
        return server

    def real_server(self, cluster: Cluster) -> Process:
        """Start paramserver with the command on the page, but on a free port."""
        self.port = str(cluster.port())
        (command,) = re.findall(r"^    paramserver (serve --insecure .*)", PAGE, re.MULTILINE)
        server = cluster.start("cli", *command.replace("5151", self.port).split())
        until(lambda: listens(f"127.0.0.1:{self.port}"), "the real server")
        return server

    def worker(self, rank: int, *options: str) -> subprocess.Popen[bytes]:
        return self._start("worker.py", str(rank), "--port", self.port, "--pause", "0", *options)

    def _start(self, script: str, *arguments: str) -> subprocess.Popen[bytes]:
        path = self.folder / f"{len(self.logs)}.log"
        with path.open("wb") as log:
            process = subprocess.Popen([sys.executable, self.folder / script, *arguments], stdout=log, stderr=log)
        self.logs[process] = path
        return process

    def output(self, process: subprocess.Popen[bytes]) -> str:
        return self.logs[process].read_text(encoding="utf-8")

    def printed(self, process: subprocess.Popen[bytes], pattern: str) -> re.Match[str]:
        return until(lambda: re.search(pattern, self.output(process)), f"{pattern!r} in {self.logs[process]}")

    def finish(self, *processes: subprocess.Popen[bytes]) -> None:
        for process in processes:
            assert process.wait(DEADLINE_S) == 0, self.output(process)

    def train(self, *options: str) -> list[str]:
        """Run both workers, and return the lines about θ that worker 0 has printed."""
        workers = [self.worker(rank, *options) for rank in (0, 1)]
        self.finish(*workers)
        return re.findall("^update .*", self.output(workers[0]), re.MULTILINE)

    def pull(self, rank: int, timeout_s: float = DEADLINE_S) -> list[float]:
        with grpc.insecure_channel(f"127.0.0.1:{self.port}") as channel:
            pulled = ParameterServiceStub(channel).Pull(PullRequest(name="line", rank=rank), timeout=timeout_s)
        return list(pulled.theta["w"].values)

    def is_blocked(self, rank: int) -> bool:
        try:
            self.pull(rank, timeout_s=0.5)
        except grpc.RpcError as error:
            return error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        return False


@pytest.fixture
def textbook(tmp_path: Path) -> Iterator[Textbook]:
    pytest.importorskip("grpc_tools", reason="grpcio-tools compiles the .proto")
    copy = Textbook(tmp_path)
    yield copy
    for process in copy.logs:
        process.kill()
        process.wait()


@pytest.fixture(scope="module")
def theta_of_paramserver(tmp_path_factory: pytest.TempPathFactory) -> list[float]:
    start = tmp_path_factory.mktemp("start") / "zeros.npz"
    np.savez(start, w=np.zeros(1), b=np.zeros(1))
    result = ps.train(
        "linear_regression",
        (X[:, None], Y),
        options={"alpha": 0},
        workers=0,
        shards=2,
        start=str(start),
        standardize=False,
        batch_size=0,
        optimizer="sgd",
        learning_rate=0.1,
        steps=FEW_STEPS,
        dtype="float64",
    )
    return [result.theta["w"].item(), result.theta["b"].item()]


@pytest.mark.long
def test_sync_computes_the_theta_of_paramserver(textbook: Textbook, theta_of_paramserver: list[float]) -> None:
    textbook.server()
    textbook.train("--leave-at", str(FEW_STEPS))
    assert textbook.pull(0) == pytest.approx(theta_of_paramserver, abs=1e-12)


@pytest.mark.ci
def test_the_worker_gets_the_same_result_from_both_servers(textbook: Textbook, cluster: Cluster) -> None:
    textbook.server()
    lines, theta = textbook.train(), textbook.pull(0)
    assert theta == pytest.approx(np.polyfit(X, Y, 1), abs=1e-4)
    assert set(blocks("text")[0].splitlines()) - {"…"} <= set(lines)
    textbook.real_server(cluster)
    assert textbook.train() == lines
    assert textbook.pull(0) == pytest.approx(theta, abs=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("is_real", [False, True], ids=["small server", "real server"])
def test_async_has_no_barrier_applies_every_push_and_converges(
    textbook: Textbook, cluster: Cluster, is_real: bool
) -> None:
    if is_real:
        textbook.real_server(cluster)
    else:
        textbook.server()
    # The real server limits the lead to a tenth of the other worker's 300 steps.
    textbook.finish(textbook.worker(0, "--mode", "async", "--leave-at", "30" if is_real else "250"))
    first = textbook.worker(0, "--mode", "async")
    textbook.finish(textbook.worker(1, "--mode", "async"), first)
    # The tolerance holds for any order of the pushes: the steps of one shard alone come this close.
    assert textbook.pull(0) == pytest.approx(np.polyfit(X, Y, 1), abs=0.05)
    assert "update 600:" in textbook.output(first)


@pytest.mark.long
def test_a_dead_worker_blocks_the_other_at_the_barrier_until_it_is_restarted(textbook: Textbook) -> None:
    server = textbook.server()
    survivor = textbook.worker(0)
    textbook.finish(textbook.worker(1, "--leave-at", "100"))
    until(lambda: textbook.is_blocked(0), "worker 0 to reach the barrier")
    assert (server.poll(), survivor.poll()) == (None, None)
    assert textbook.output(survivor).splitlines()[-1].startswith("update 100:")
    textbook.finish(textbook.worker(1), survivor)


def test_a_repeated_push_closes_the_round_and_gives_a_wrong_line(textbook: Textbook) -> None:
    textbook.edit(blocks("diff")[0])
    textbook.server()
    worker = textbook.worker(0)
    textbook.finish(worker)
    assert textbook.pull(0) != pytest.approx([2, 1], abs=0.01)
    assert blocks("text")[1] in textbook.output(worker)


@pytest.mark.long
def test_the_repair_counts_a_repeated_push_once(textbook: Textbook, theta_of_paramserver: list[float]) -> None:
    for diff in blocks("diff")[:2]:
        textbook.edit(diff)
    textbook.server()
    first = textbook.worker(0, "--leave-at", str(FEW_STEPS))
    textbook.printed(first, "update 0:")
    # Without the repair, the two copies of this step would be a round.
    until(lambda: textbook.is_blocked(0), "worker 0 to reach the barrier")
    assert textbook.pull(1) == [0, 0]
    textbook.finish(first, textbook.worker(1, "--leave-at", str(FEW_STEPS)))
    assert textbook.pull(0) == pytest.approx(theta_of_paramserver, abs=1e-12)


@pytest.mark.long
def test_a_crashed_server_ends_the_workers_and_loses_theta(textbook: Textbook) -> None:
    server = textbook.server()
    # Worker 1 leaves early, so the job cannot finish before the crash.
    worker = textbook.worker(0)
    textbook.finish(textbook.worker(1, "--leave-at", "50"))
    assert textbook.pull(1) == pytest.approx([2, 1], abs=0.1)
    server.send_signal(signal.SIGINT)
    assert server.wait(DEADLINE_S) == -signal.SIGINT
    assert worker.wait(DEADLINE_S) == 1
    assert "StatusCode.UNAVAILABLE" in textbook.output(worker)
    textbook.server()
    textbook.printed(textbook.worker(0), "update 0: slope 0.0000, intercept 0.0000")


@pytest.mark.long
def test_the_real_server_survives_the_three_experiments(textbook: Textbook, cluster: Cluster) -> None:
    textbook.edit(blocks("diff")[0])
    server = textbook.real_server(cluster)
    worker = textbook.worker(0)
    textbook.finish(textbook.worker(1, "--leave-at", "50"))
    status = "cli", "status", "--insecure", "--server", f"127.0.0.1:{textbook.port}"
    until(lambda: "waits for rank-1" in cluster.run(*status)[1], "the status to name rank 1")
    server.send_signal(signal.SIGINT)
    server.wait(DEADLINE_S)
    assert worker.wait(DEADLINE_S) == 1
    textbook.real_server(cluster)
    assert textbook.train()[:2] == blocks("text")[0].splitlines()[1:3]
    textbook.printed(textbook.worker(0), "job line has already ended")


@pytest.mark.long
def test_sums_make_the_real_servers_async_that_of_the_textbook(textbook: Textbook, cluster: Cluster) -> None:
    def train_alone() -> list[float]:
        textbook.finish(textbook.worker(0, "--mode", "async", "--leave-at", str(FEW_STEPS)))
        return textbook.pull(0)

    textbook.server()
    expected = train_alone()
    for diff in blocks("diff")[2:]:
        textbook.edit(diff)
    textbook.real_server(cluster)
    assert train_alone() == pytest.approx(expected, rel=1e-12)


def test_the_example_has_100_lines_and_does_not_import_paramserver() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in SOURCES)
    assert sum(bool(line.strip()) for line in code.splitlines()) <= 100
    assert "paramserver" not in code.replace(PROTO.parent.as_posix(), "")


def test_the_page_quotes_the_code_as_it_is() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in [*SOURCES, ROOT / "server/engine/admission.py"])
    assert blocks("python")
    for block in blocks("python"):
        assert any(textwrap.indent(block, indent) in code for indent in ("", "    ")), block
    assert blocks("proto")[0].splitlines() == re.findall("rpc .*;", (ROOT / PROTO).read_text(encoding="utf-8"))


def test_the_page_names_functions_that_exist() -> None:
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./((?:server|worker)/[\w/]+\.py)\)", PAGE)
    assert links
    for name, path in links:
        scope = ast.parse((ROOT / path).read_bytes())
        for part in name.split("."):
            scope = next((node for node in scope.body if getattr(node, "name", "") == part), None)
            assert scope is not None, f"{path} has no {name}"
