"""Ordinary projects need few changed lines, score as before, and give identical results after a kill."""

from __future__ import annotations

import difflib
import re
import signal
from pathlib import Path

import pytest

from tests.support.scripts.check import check, compare_gradients
from tests.support.scripts.held_steps import release_step, waiting_at
from tests.support.scripts.runner import Scripts

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

FOLDER = Path(__file__).with_name("projects")

#: Whether a step draws no random numbers and has no batch normalisation.
PROJECTS = {"transformer": True, "lora": True, "mixup": False, "one_cycle": True, "gan": False, "early_stopping": True}
PROJECTS |= {"language_model": False, "stream": True, "distillation": True, "reinforcement": False}

#: These get the full check. The rest get only its comparison of gradients, because another test compares their bits.
FULLY_CHECKED = "mixup", "gan", "early_stopping", "stream"


@pytest.mark.parametrize("name", PROJECTS)
def test_at_most_ten_lines_differ_from_the_plain_loop(name: str) -> None:
    plain, shared = (
        [line.strip() for line in (FOLDER / f"{name}{kind}.py").read_text(encoding="utf-8").splitlines()]
        for kind in ("_plain", "")
    )
    changes = difflib.SequenceMatcher(None, plain, shared, autojunk=False).get_opcodes()
    assert sum(max(end - start, stop - first) for tag, start, end, first, stop in changes if tag != "equal") <= 10


@pytest.mark.parametrize(("name", "is_exact"), PROJECTS.items())
@pytest.mark.ci
def test_a_project_trains_as_its_plain_loop_on_any_number_of_processes(
    scripts: Scripts, name: str, is_exact: bool
) -> None:
    script, control = FOLDER / f"{name}.py", scripts.server()
    alone = scripts.script(script, INSTRUMENTED="yes", RECORD="batches")
    first = scripts.script(script, control.address, INSTRUMENTED="yes", WAIT_AT="0 10", DIE_AT="18")
    waiting_at(scripts, 0)
    second = scripts.script(script, control.address, INSTRUMENTED="yes")
    release_step(scripts, control, 0, workers=2)
    waiting_at(scripts, 10)
    late = scripts.script(script, control.address, INSTRUMENTED="yes")
    release_step(scripts, control, 10, workers=3)
    assert second.result() == late.result() == alone.result()
    assert first.wait() == -signal.SIGKILL
    assert all("17" in each.lines("computes") for each in (first, second, late))
    assert not re.search(
        r"differe?[ds]|not the same|line \d+:|does not include", first.output + second.output + late.output
    )

    plain = scripts.script(FOLDER / f"{name}_plain.py", INSTRUMENTED="yes", REPLAY="batches")
    score, expected = (float(each.result().split()[0]) for each in (alone, plain))
    assert expected > 0.8
    assert score == pytest.approx(expected, abs=0.1)
    if is_exact:
        ours, theirs = (torch.load(scripts.folder / f"weights-{each.process.pid}.pt") for each in (alone, plain))
        torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-4)


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", FULLY_CHECKED)
def test_the_check_accepts_a_project(tmp_path: Path, name: str) -> None:
    status, output = check(tmp_path, FOLDER / f"{name}.py")
    assert (status, output.count("the same bits")) == (0, 2), output
    assert ("cannot compare:" if name in ("mixup", "gan") else "right:") in output, output


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", [name for name in PROJECTS if name not in FULLY_CHECKED])
def test_the_check_accepts_the_gradient_of_a_project(tmp_path: Path, name: str) -> None:
    assert compare_gradients(tmp_path, FOLDER / f"{name}.py").text.startswith("right:")
