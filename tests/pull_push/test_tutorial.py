"""The examples of the README, docs/pull-push.md and docs/programs.md run as printed, apart from the port."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.job.optimizer_section import OPTIMIZERS
from paramserver.wire.job.program import program_job
from tests.support.processes.cluster import DEADLINE_S
from tests.support.workloads.counting import in_thread

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
PAGES = "".join((ROOT / "docs" / name).read_text(encoding="utf-8") for name in ("pull-push.md", "programs.md"))
EXAMPLES = {path.stem: path.read_text(encoding="utf-8") for path in (ROOT / "examples/pull_push").glob("*.py")}
DEFAULT = "127.0.0.1:50051"


def run(code: str, address: str, *arguments: str) -> str:
    command = [sys.executable, "-c", code.replace(DEFAULT, address), *arguments]
    return subprocess.check_output(command, text=True, timeout=DEADLINE_S).strip()


def run_both_ranks(example: str, address: str) -> str:
    other = in_thread(run, EXAMPLES[example], address, "1")
    assert run(EXAMPLES[example], address, "0") == other.result()
    return other.result()


def test_the_printed_code_is_that_of_the_examples() -> None:
    pattern = re.compile(r"```python\n(.*?)```", re.DOTALL)
    for block in (pattern.findall(README)[0], *pattern.findall(PAGES)):
        assert any(block.replace("\n\n", "\n") in code.replace("\n\n", "\n") for code in EXAMPLES.values()), block


@pytest.mark.ci
def test_the_readme_fits_the_line(address: str) -> None:
    run_both_ranks("line", address)
    [(reader, output)] = re.findall(r"^\$ python -c '(.*)'\n(.*)", README, re.MULTILINE)
    assert run(reader, address) == output


def async_line(keywords: str = "") -> str:
    """Return the README's first program with its call for `async`."""
    [call] = re.findall(r"^    (ps\.connect\(.*)\)$", README, re.MULTILINE)
    return re.sub(r"ps\.connect\(.*\)", f"{call}, {keywords})", EXAMPLES["line"])


@pytest.mark.ci
def test_in_the_readmes_async_nobody_waits_for_a_rank_that_has_connected(address: str) -> None:
    run(async_line().partition("    for step")[0] + "    pass", address, "1")
    run(async_line(), address, "0")
    assert ps.read(address, "line-async") == pytest.approx({"w": 2, "b": 1})


@pytest.mark.ci
def test_with_weighted_the_readmes_async_counts_the_data_of_a_slow_rank_fully(address: str) -> None:
    code = async_line("weighted=True").replace("line-async", "line-weighted")
    # The intercepts of the ranks are 0 and 2. Without weights, the fast rank pulls the result down to about 0.5.
    code = code.replace("(2 * x + 1)", "(2 * x + 2 * rank); import time; time.sleep(0.003 + 0.012 * rank)")
    slow = in_thread(run, code, address, "1")
    assert run(code, address, "0") == slow.result()
    assert ps.read(address, "line-weighted")["b"] == pytest.approx(1, abs=0.25)


@pytest.mark.ci
@pytest.mark.parametrize("example", ["words", "federated"])
def test_an_example_prints_what_the_docs_say(address: str, example: str) -> None:
    assert f"Both print `{run_both_ranks(example, address)}`" in PAGES


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("grpcurl"), reason="needs grpcurl")
def test_grpcurl_takes_a_step_reads_the_loss_and_stops_a_job(address: str, tmp_path: Path) -> None:
    (tmp_path / "protos").symlink_to(ROOT / "protos")
    script = "".join(re.findall(r"```bash\n(.*?)```", PAGES, re.DOTALL))
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    command = ["bash", "-e", "-c", script.replace(DEFAULT, address)]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=DEADLINE_S)
    assert re.search(r'"counted":true.*"values":\[0.5,-1\].*"ended":true', "".join(output.split()))
    assert re.search(r'"loss":0.25.*"values":\[0.9\].*"ended":true', "".join(output.split()))


def test_the_table_of_optimizers_agrees_with_the_code() -> None:
    rows = re.findall(r'^\| `"(\w+)"`.*? \| ([\d.]+|none) \| (.*) \|$', PAGES, re.MULTILINE)
    assert [name for name, _, _ in rows] == [*OPTIMIZERS]
    for name, rate, keywords in rows:
        if rate != "none":
            job = program_job({"w": (1,)}, {}, 1, True, {"optimizer": name})
            assert job.optimizer.learning_rate == float(rate)
            assert re.findall(r"`(\w+)`", keywords) == [*OPTIMIZERS[name].options]


@pytest.mark.ci
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_the_counts_are_those_of_the_text(tmp_path: Path, mode: str) -> None:
    code = EXAMPLES["counts"].replace("learning_rate=1,", f"learning_rate=1, mode={mode!r},")
    (tmp_path / "counts.py").write_text(code, encoding="utf-8")
    command = [sys.executable, "-m", "paramserver.cli", "launch", "--processes", "2", "counts.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=100)
    assert "[2. 1.]" in output
    assert "each rank prints `[2. 1.]`" in PAGES


@pytest.mark.ci
def test_the_client_of_the_readme_prints_what_it_says(tmp_path: Path) -> None:
    code = re.findall(r"```python\n(.*?)```", README.partition("## Job files and the client")[2], re.DOTALL)[0]
    assert code == (ROOT / "examples/use_client.py").read_text(encoding="utf-8")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    output = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True, timeout=DEADLINE_S)
    assert code.endswith(f"  # {output}")


@pytest.mark.ci
def test_threads_find_the_mean_of_their_ranks() -> None:
    assert run(EXAMPLES["threads"], DEFAULT) == "0.5"


@pytest.mark.long
@pytest.mark.parametrize(
    ("example", "expected"), [("launched", {"w": 2, "b": 1}), ("pytorch", {"weight": 1, "bias": 0})]
)
def test_one_command_runs_an_example(tmp_path: Path, example: str, expected: dict[str, int]) -> None:
    if example == "pytorch":
        pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    [words] = re.findall(r"paramserver (launch .*\.py)", EXAMPLES[example])
    subprocess.run([sys.executable, "-m", "paramserver.cli", *words.split()], cwd=tmp_path, check=True, timeout=100)
    with np.load(tmp_path / "runs" / example / "theta.npz") as theta:
        for name, value in expected.items():
            np.testing.assert_allclose(theta[name], value, atol=1e-3)
