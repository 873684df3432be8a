"""The textbook's server and workers compute what paramserver computes, and fail as docs/textbook.md says."""

from __future__ import annotations

import ast
import json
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
from tests.support.processes.cluster import DEADLINE_S, until

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "examples/textbook").glob("*.py"))
PAGE = (ROOT / "docs/textbook.md").read_text(encoding="utf-8")
X, Y = np.loadtxt(ROOT / "examples/line.csv", delimiter=",", skiprows=1).T
#: θ is still far from the minimum after this many steps, so it depends on every one of them.
FEW_STEPS = 20


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


class Textbook:
    """A copy of the example that a test may edit, and its processes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "textbook"
        self.folder.mkdir()
        for source in SOURCES:
            shutil.copy(source, self.folder)
        shutil.copy(ROOT / "examples/line.csv", folder)
        self.logs: dict[subprocess.Popen[bytes], Path] = {}
        self.port = "0"

    def edit(self, diff: str) -> None:
        """Make a change that the page shows; it must fit in exactly one place."""
        lines = diff.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
        texts = {path: path.read_text(encoding="utf-8") for path in self.folder.glob("*.py")}
        (path,) = [path for path, text in texts.items() for _ in range(text.count("\n" + old))]
        path.write_text(texts[path].replace(old, new), encoding="utf-8")

    def server(self, *options: str) -> subprocess.Popen[bytes]:
        server = self._start("server.py", "--port", "0", *options)
        self.port = self.printed(server, r"listening on port (\d+)\n")[1]
        return server

    def worker(self, shard: int, *options: str) -> subprocess.Popen[bytes]:
        return self._start("worker.py", str(shard), "--port", self.port, "--pause", "0", *options)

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

    def result(self, server: subprocess.Popen[bytes]) -> list[float]:
        """Return the slope and the intercept that a server prints at its end."""
        self.finish(server)
        return [float(number) for number in self.printed(server, r"done: slope (\S+), intercept (\S+)\n").groups()]

    def pull(self, step: int, timeout_s: float = DEADLINE_S) -> list[float]:
        with grpc.insecure_channel(f"127.0.0.1:{self.port}") as channel:
            call = channel.unary_unary("/ParameterServer/Pull")
            return json.loads(call(json.dumps({"step": step}).encode(), timeout=timeout_s))["theta"]


@pytest.fixture
def textbook(tmp_path: Path) -> Iterator[Textbook]:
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
    textbook.finish(*(textbook.worker(shard, "--steps", str(FEW_STEPS)) for shard in (0, 1)))
    assert textbook.pull(FEW_STEPS) == pytest.approx(theta_of_paramserver, abs=1e-12)


@pytest.mark.long
def test_sync_reaches_the_closed_form_and_prints_what_the_page_shows(textbook: Textbook) -> None:
    server = textbook.server()
    textbook.finish(textbook.worker(0), textbook.worker(1))
    assert textbook.result(server) == pytest.approx(np.polyfit(X, Y, 1), abs=1e-4)
    shown = set(blocks("text")[0].splitlines()) - {"listening on port 5151", "…"}
    assert shown <= set(textbook.output(server).splitlines())


@pytest.mark.long
def test_async_has_no_barrier_applies_every_push_and_converges(textbook: Textbook) -> None:
    server = textbook.server("--mode", "async")
    assert textbook.pull(7) == [0, 0]
    textbook.finish(textbook.worker(0), textbook.worker(1))
    # The tolerance holds for any order of the pushes: the steps of one shard alone come this close.
    assert textbook.result(server) == pytest.approx(np.polyfit(X, Y, 1), abs=0.05)
    assert "update 600:" in textbook.output(server)


@pytest.mark.long
def test_a_dead_worker_blocks_the_other_at_the_barrier(textbook: Textbook) -> None:
    server = textbook.server()
    survivor = textbook.worker(0)
    textbook.finish(textbook.worker(1, "--steps", "100"))
    textbook.printed(survivor, "step 100:")
    with pytest.raises(grpc.RpcError, match="DEADLINE_EXCEEDED"):
        textbook.pull(101, timeout_s=0.3)
    assert (server.poll(), survivor.poll()) == (None, None)
    assert "update 100:" in textbook.output(server)


def test_a_repeated_push_closes_the_round_and_gives_a_wrong_line(textbook: Textbook) -> None:
    textbook.edit(blocks("diff")[0])
    server = textbook.server()
    textbook.finish(textbook.worker(0))
    assert textbook.result(server) != pytest.approx([2, 1], abs=0.01)
    assert blocks("text")[1] in textbook.output(server)


@pytest.mark.long
def test_the_repair_counts_a_repeated_push_once(textbook: Textbook, theta_of_paramserver: list[float]) -> None:
    for diff in blocks("diff"):
        textbook.edit(diff)
    textbook.server()
    first = textbook.worker(0, "--steps", str(FEW_STEPS))
    # Without the repair, the two copies of this step would be a round.
    textbook.printed(first, "step 0:")
    assert textbook.pull(0) == [0, 0]
    textbook.finish(first, textbook.worker(1, "--steps", str(FEW_STEPS)))
    assert textbook.pull(FEW_STEPS) == pytest.approx(theta_of_paramserver, abs=1e-12)


@pytest.mark.long
def test_a_crashed_server_ends_the_workers_and_loses_theta(textbook: Textbook) -> None:
    server = textbook.server()
    # Worker 1 leaves early, so the job cannot finish before the crash.
    worker = textbook.worker(0)
    textbook.finish(textbook.worker(1, "--steps", "50"))
    textbook.printed(worker, "step 50:")
    assert textbook.pull(50) == pytest.approx([2, 1], abs=0.1)
    server.send_signal(signal.SIGINT)
    assert server.wait(DEADLINE_S) == -signal.SIGINT
    assert worker.wait(DEADLINE_S) == 1
    assert "StatusCode.UNAVAILABLE" in textbook.output(worker)
    textbook.server()
    assert textbook.pull(0) == [0, 0]


def test_the_example_has_100_lines_and_does_not_import_paramserver() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in SOURCES)
    assert sum(bool(line.strip()) for line in code.splitlines()) <= 100
    assert "paramserver" not in code


def test_the_page_quotes_the_code_as_it_is() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in [*SOURCES, ROOT / "server/engine/admission.py"])
    assert blocks("python")
    for block in blocks("python"):
        assert any(textwrap.indent(block, indent) in code for indent in ("", "    ")), block


def test_the_page_names_functions_that_exist() -> None:
    links = re.findall(r"\[`([\w.]+)`\]\(\.\./((?:server|worker)/[\w/]+\.py)\)", PAGE)
    assert links
    for name, path in links:
        scope = ast.parse((ROOT / path).read_bytes())
        for part in name.split("."):
            scope = next((node for node in scope.body if getattr(node, "name", "") == part), None)
            assert scope is not None, f"{path} has no {name}"
