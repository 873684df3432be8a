"""Each of the usual mistakes in a ported loop is named or repaired, and a correct loop gets no warning."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.scripts.held_steps import release_step, waiting_at
from tests.support.scripts.runner import Script, Scripts

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

pytestmark = pytest.mark.ci

SCRIPT = Path(__file__).with_name("usual_mistakes.py")


@pytest.mark.parametrize(
    ("mistake", "status", "words"),
    [
        ("step", 1, r"optimizer.step\(\) belongs after"),
        ("class weights", 1, r"step.backward\(loss, weight="),
        ("clipping", 0, "Clip or scale them after"),
        ("count", 0, "inner loop changes `correct`"),
        ("added mean", 0, "mean loss of a part as `loss`"),
        ("last loss", 0, "after the inner loop uses `loss`"),
        ("masked mean", 0, "not look like a mean"),
        ("best score", 0, "changes `best`"),
        ("moving average", 0, r"changes .*`average\.0\.weight`"),
        ("plateau", 0, r"changes `plateau\."),
        ("warm-up", 0, "changes `warm_up`"),
        ("enumerate", 0, "enumerate, zip and islice begin at 0"),
        ("islice", 0, "enumerate, zip and islice begin at 0"),
    ],
)
def test_a_mistake_is_named_before_any_restart(scripts: Scripts, mistake: str, status: int, words: str) -> None:
    script = scripts.script(SCRIPT, scripts.server().address, MISTAKE=mistake)
    assert (script.wait(), bool(re.search(words, script.output))) == (status, True), script.output


def restarted(scripts: Scripts, mistake: str) -> Script:
    """Return the process that continues after an interruption in the fourth epoch."""
    address = scripts.server().address
    assert scripts.script(SCRIPT, address, MISTAKE=mistake, DISTURB="term@step 9").wait() < 0
    return scripts.script(SCRIPT, address, MISTAKE=mistake)


@pytest.mark.parametrize("mistake", ["none", "dropout"])
def test_a_restart_keeps_the_bits_and_the_numbers_of_the_epochs_without_a_warning(
    scripts: Scripts, mistake: str
) -> None:
    script = restarted(scripts, mistake)
    assert script.result() == scripts.script(SCRIPT, MISTAKE=mistake).result()
    assert script.lines("epoch") == ["4", "5", "6"]
    assert not any(re.search(r"line \d+:", each.output) for each in scripts.scripts)


def test_old_code_for_resuming_is_named_at_the_restart(scripts: Scripts) -> None:
    script = restarted(scripts, "old resume code")
    script.wait()
    assert "run.epochs got (4, 7), but (1, 7)" in script.output


def test_a_scheduler_that_only_the_main_process_steps_is_named(scripts: Scripts) -> None:
    control = scripts.server()
    scripts.script(SCRIPT, control.address, MISTAKE="only main", INSTRUMENTED="yes", WAIT_AT="0")
    waiting_at(scripts, 0)
    second = scripts.script(SCRIPT, control.address, MISTAKE="only main")
    release_step(scripts, control, 0, workers=2)
    second.result()
    assert re.search(r"ReduceLROnPlateau\.\w+ differed between the processes", second.output)
