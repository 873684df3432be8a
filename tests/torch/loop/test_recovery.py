"""A custom loop ends with the same state on any number of processes, whichever process dies."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.processes.cluster import until
from tests.support.scripts.held_steps import POINTS, release_step, waiting_at
from tests.support.scripts.runner import Script, Scripts

pytest.importorskip("torch", reason="needs PyTorch: make test-all")


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Script:
    scripts = Scripts(tmp_path_factory.mktemp("alone"))
    script = scripts.script(POINTS)
    assert script.result().startswith("4 ")
    return script


def test_the_result_is_unchanged_if_processes_join_late_and_die(scripts: Scripts, alone: Script) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, DISTURB="wait update 3,wait update 13,die part 25")
    waiting_at(scripts, 3)
    second = scripts.script(POINTS, control.address, LOADERS="1")
    release_step(scripts, control, 3, workers=2)
    waiting_at(scripts, 13)
    third = scripts.script(POINTS, control.address)
    release_step(scripts, control, 13, workers=3)
    assert second.result() == third.result() == alone.result()
    assert first.wait() == -signal.SIGKILL
    # The work was shared, and the late process has validated only the epochs that it has finished.
    assert sorted(script.lines("part").count("20") for script in (first, second, third)) == [1, 1, 2]
    scores = [line.rpartition(" ")[0] for line in alone.lines("epoch")]
    assert third.lines("epoch") == [f"{score} False" for score in scores[1:]]
    assert [line.split()[-1] for line in second.lines("epoch")] == ["False", "False", "True", "True"]
    assert "differed" not in second.output + third.output
    assert control.finish().state == "done"
    again = scripts.script(POINTS, control.address)
    assert (again.result(), again.lines("part")) == (alone.result(), [])
    assert "nothing is trained" in again.output


@pytest.mark.ci
def test_the_run_continues_after_the_disk_is_lost_and_after_everything_died(scripts: Scripts, alone: Script) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, DISTURB="wait part 12,wait update 22")
    waiting_at(scripts, 12)
    control.process.kill()
    control.process.wait()
    control = scripts.server(control.address, "--state", "state")
    (scripts.folder / "go-12").touch()
    waiting_at(scripts, 22)
    for process in (first.process, control.process):
        process.kill()
    control.process.wait()
    control = scripts.server(control.address, "--state", "state")
    second = scripts.script(POINTS, control.address)
    assert second.result() == alone.result()
    assert 12 < int(second.lines("part")[0]) <= 22


@pytest.mark.long
@pytest.mark.parametrize("survives", [True, False])
def test_the_run_continues_from_a_backup(scripts: Scripts, alone: Script, survives: bool) -> None:
    control = scripts.server("127.0.0.1:0", "--state", "state")
    script = scripts.script(POINTS, control.address, DISTURB="wait update 3,wait update 13,wait part 25")
    waiting_at(scripts, 3)
    # The main process saves its state for a process that joins.
    scripts.script(POINTS, control.address, DISTURB="die update 12")
    release_step(scripts, control, 3, workers=2)
    until(lambda: [*scripts.folder.glob("state/loops/*.json")], "a saved state")
    waiting_at(scripts, 13)
    assert scripts.run("cli", "backup", "backup", "--server", control.address)[0] == 0
    (scripts.folder / "go-13").touch()
    waiting_at(scripts, 25)
    control.process.kill()
    control.process.wait()
    for each in scripts.scripts[survives:]:
        each.process.kill()
    scripts.server(control.address, "--state", "backup")
    (scripts.folder / "go-25").touch()
    script = script if survives else scripts.script(POINTS, control.address)
    assert script.result() == alone.result()
    assert survives or 3 < int(script.lines("part")[0]) <= 14


@pytest.mark.parametrize("has_memory", [True, False])
@pytest.mark.ci
def test_a_silent_process_catches_up_unless_its_sums_are_gone(
    scripts: Scripts, alone: Script, has_memory: bool
) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, DISTURB="wait update 1,wait update 25")
    waiting_at(scripts, 1)
    frozen = scripts.script(POINTS, control.address, DISTURB="freeze update 8", **({} if has_memory else {"FULL": "1"}))
    release_step(scripts, control, 1, workers=2)
    waiting_at(scripts, 25)
    os.kill(frozen.process.pid or 0, signal.SIGCONT)
    until(lambda: "24" in frozen.lines("part") or frozen.process.exitcode, "the process to catch up or to end")
    (scripts.folder / "go-25").touch()
    assert first.result() == alone.result()
    if has_memory:
        assert frozen.result() == alone.result()
        assert (len(frozen.lines("epoch")), "differed" in frozen.output) == (4, False)
        return
    assert (frozen.wait(), frozen.lines("result")) == (1, [])
    assert "Create the model again and call join" in frozen.output
    assert {line.rpartition(" ")[0] for line in frozen.lines("epoch")} <= {
        line.rpartition(" ")[0] for line in alone.lines("epoch")
    }


@pytest.mark.ci
def test_drifting_replicas_are_resynchronised_with_one_warning(scripts: Scripts) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, DISTURB="wait update 1")
    waiting_at(scripts, 1)
    second = scripts.script(POINTS, control.address, DISTURB="drift update 8")
    release_step(scripts, control, 1, workers=2)
    assert first.result() == second.result()
    assert [each.output.count("cannot be repeated bit for bit") for each in (first, second)] == [0, 1]


@pytest.mark.ci
def test_a_process_with_other_settings_is_refused_by_name_and_stop_ends_the_loop(scripts: Scripts) -> None:
    control = scripts.server()
    first = scripts.script(POINTS, control.address, DISTURB="wait update 1")
    waiting_at(scripts, 1)
    second = scripts.script(POINTS, control.address, RATE="0.5")
    assert second.wait() == 1
    assert "lr of AdamW (argument 2 of join) is 0.5, not 0.05" in second.output
    stop = scripts.start("cli", "stop", "--server", control.address)
    assert stop.wait(100) == 0
    (scripts.folder / "go-1").touch()
    assert first.wait() == 1
    assert "the job was stopped" in first.output
