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


@pytest.mark.ci
def test_the_readme_recipe_for_async_counts_the_data_of_a_slow_rank_fully(address: str) -> None:
    [call] = re.findall(r"^    (ps\.connect\(.*?\))$", README, re.MULTILINE | re.DOTALL)
    code = re.sub(r"ps\.connect\(.*\)", call, EXAMPLES["line"])
    # The intercepts of the ranks are 0 and 2. Without weights, the fast rank pulls the result down to about 0.5.
    code = code.replace("(2 * x + 1)", "(2 * x + 2 * rank); import time; time.sleep(0.003 + 0.012 * rank)")
    slow = in_thread(run, code, address, "1")
    assert run(code, address, "0") == slow.result()
    assert ps.read(address, "line-async")["b"] == pytest.approx(1, abs=0.25)


@pytest.mark.ci
@pytest.mark.parametrize("example", ["words", "federated"])
def test_an_example_prints_what_the_docs_say(address: str, example: str) -> None:
    assert f"Both print `{run_both_ranks(example, address)}`" in PAGES


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("grpcurl"), reason="needs grpcurl")
def test_grpcurl_takes_a_step(address: str, tmp_path: Path) -> None:
    (tmp_path / "protos").symlink_to(ROOT / "protos")
    [script] = re.findall(r"```bash\n(.*?)```", PAGES, re.DOTALL)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    command = ["bash", "-e", "-c", script.replace(DEFAULT, address)]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=DEADLINE_S)
    assert re.search(r'"counted":true.*"values":\[0.5,-1\].*"ended":true', "".join(output.split()))


@pytest.mark.ci
def test_the_client_of_the_readme_prints_what_it_says(tmp_path: Path) -> None:
    code = re.findall(r"```python\n(.*?)```", README, re.DOTALL)[1]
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
