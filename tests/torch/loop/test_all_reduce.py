"""Processes that pretend to be on several machines get the bits of one process. See also `tests/machines`."""

from __future__ import annotations

import signal
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.cluster import Control, until
from tests.support.scripts.held_steps import release_step, waiting_at
from tests.support.scripts.runner import Script, Scripts

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

LAYERED = Path(__file__).with_name("layered.py")


def start(scripts: Scripts, *processes: dict[str, str], **common: str) -> tuple[Control, list[Script]]:
    """Start processes that all take part from step 1 on."""
    control, started = scripts.server(), list[Script]()
    for own in processes:
        started.append(scripts.script(LAYERED, control.address, **{"WAIT_AT": "0", **common, **own}))
        waiting_at(scripts, 0)
        until(lambda: len(control.status().workers) == len(started), "the process to connect")
    release_step(scripts, control, 0, len(started))
    return control, started


def on(machines: str) -> list[dict[str, str]]:
    return [{"MACHINE": each} for each in machines]


def computed(started: list[Script], step: int) -> int:
    return sum(each.lines("part").count(str(step)) for each in started)


def plain_loop(recipe: str) -> Any:
    """Return the parameters after a loop that averages the gradients of the parts by itself."""
    from tests.torch.loop.layered import SHARDS, compute, make

    model, optimizer, batches = make(recipe)
    for number, batch in enumerate(batches):
        gradients = []
        for x in batch.chunk(SHARDS):
            optimizer.zero_grad()
            compute(recipe, model, x, number, torch.Tensor.backward)
            gradients.append([p.grad for p in model.parameters()])
        for parameter, *parts in zip(model.parameters(), *gradients, strict=True):
            used = [each for each in parts if each is not None]
            parameter.grad = sum(used) / SHARDS if used else None
        optimizer.step()
    return torch.nn.utils.parameters_to_vector(model.parameters()).detach().float()


@pytest.mark.ci
def test_a_gradient_that_changes_after_it_has_left_is_sent_again(scripts: Scripts) -> None:
    alone = scripts.script(LAYERED, RECIPE="changes").result()
    _, started = start(scripts, *on("ab"), RECIPE="changes")
    assert {each.result() for each in started} == {alone}
    assert [computed(started, step) for step in range(2, 8)] == [8, 8, 8, 8, 8, 4]
    assert started[0].output.count("has changed after its backward pass") == 1
    torch.testing.assert_close(torch.load(scripts.folder / "values.pt"), plain_loop("changes"), rtol=0, atol=1e-7)


@pytest.mark.parametrize(("recipe", "width", "tolerance"), [("", 4, 1e-7), ("wire", 2, 2e-4), ("bfloat16", 2, 3e-3)])
@pytest.mark.ci
def test_each_machine_sends_one_sum_in_the_type_of_the_wire(
    scripts: Scripts, recipe: str, width: int, tolerance: float
) -> None:
    alone = scripts.script(LAYERED, RECIPE=recipe).result()
    control, started = start(scripts, *on("aabb"), RECIPE=recipe, WAIT_AT="0 5 6")
    counts = []
    for step in (5, 6):
        waiting_at(scripts, step, count=4)
        counts.append(control.status().bytes_received)
        (scripts.folder / f"go-{step}").touch()
    assert {each.result() for each in started} == {alone}
    values = torch.load(scripts.folder / "values.pt")
    assert counts[1] - counts[0] == 2 * width * len(values)
    torch.testing.assert_close(values, plain_loop(recipe), rtol=0, atol=tolerance)


@pytest.mark.parametrize("closed", ["c", "abc"])
@pytest.mark.ci
def test_machines_that_cannot_be_called_still_compute(scripts: Scripts, closed: str) -> None:
    alone = scripts.script(LAYERED).result()
    _, started = start(scripts, *({"MACHINE": each, "CLOSED": "1" * (each in closed)} for each in "abc"))
    assert {each.result() for each in started} == {alone}
    assert computed(started, 7) == 4


#: Each chunk is tested with one victim, taken in turn.
DEATHS = [pytest.param(*each, marks=pytest.mark.long) for each in zip(cycle((0, 1, 3)), range(0, 25, 2))]


@pytest.mark.parametrize(("victim", "chunk"), [(0, 18), (1, 5), *DEATHS])
@pytest.mark.ci
def test_a_death_between_two_chunks_costs_one_step(scripts: Scripts, victim: int, chunk: int) -> None:
    alone, processes = scripts.script(LAYERED).result(), on("aabc")
    processes[victim]["DIE_AT_CHUNK"] = str(chunk)
    _, started = start(scripts, *processes)
    assert started.pop(victim).wait() == -signal.SIGKILL
    assert {each.result() for each in started} == {alone}
    assert "differed" not in "".join(each.output for each in started)
    assert sum(computed(started, step) > 4 for step in range(4, 8)) <= 1


@pytest.mark.ci
def test_the_others_train_while_a_process_loads_and_it_then_catches_up(scripts: Scripts) -> None:
    alone, control = scripts.script(LAYERED, LAYERS="40").result(), scripts.server()
    first = scripts.script(LAYERED, control.address, LAYERS="40", MACHINE="a", WAIT_AT="1 6")
    waiting_at(scripts, 1)
    late = scripts.script(LAYERED, control.address, LAYERS="40", MACHINE="b", LOAD_AFTER="go-6")
    release_step(scripts, control, 1, workers=2)
    waiting_at(scripts, 6)
    (scripts.folder / "go-6").touch()
    assert first.result() == late.result() == alone
    assert (late.lines("part")[:4], "differed" in late.output) == (["2", "3", "4", "5"], False)
