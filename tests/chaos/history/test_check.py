"""Each rule of the checker can fail."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from tests.chaos.history.check import expected_chain, violations
from tests.chaos.history.events import Event
from tests.chaos.history.scenario import MAX_STEPS, RANKS, Scenario

STEPS = 6
SYNC = Scenario("sync", 2, "local", "snapshot", 0.9, has_table=True, repeat=True, padding=1, incidents=[])
FELL_BACK = ["the job fell back to an older snapshot"]


def theta(steps: int) -> dict[str, Any]:
    """Return θ after some steps of SGD with momentum, as the history stores it."""
    ids, weights, velocity = np.zeros((3, RANKS, MAX_STEPS))
    for step in range(steps):
        ids[:, step] = [push_id(rank, step) for rank in range(RANKS)]
        velocity *= SYNC.momentum
        velocity[:, step] = 1
        weights += velocity

    def block() -> dict[str, Any]:
        cells = {"ids": (ids * weights).tolist(), "weights": weights.tolist()}
        return {**cells, "chain": expected_chain(steps, SYNC.momentum), "origin": 7, "padding": [weights.sum()] * 2}

    return {"blocks": [block(), block()], "table": {"ids": ids.tolist(), "counters": [weights.sum()] * 2}}


def push_id(rank: int, step: int) -> int:
    return 100 + RANKS * step + rank


def event(kind: str, time: float, **fields: Any) -> Event:
    return {"kind": kind, "time": time, "process": "rank0", "job": "b", **fields}


def read(steps: int, warnings: list[str] | None = None) -> Event:
    return event("read", 21, began=20, warnings=warnings or [], **theta(steps))


def fault(name: str) -> list[Event]:
    return [event("fault", 12, name=name, number=0), event("repaired", 14, number=0)]


def correct_history() -> list[Event]:
    """Return the history of job b. Step n is pushed at time n + 1, and the last event is the result."""
    history = [event("init", 0, origin=7), event("init", 0, origin=8)]
    for step, rank in np.ndindex(STEPS, RANKS):
        fields = {"rank": rank, "step": step, "id": push_id(rank, step), "loop": 0}
        history += [event("push", step + 1, **fields, **theta(step)), event("pushed", step + 1.5, **fields)]
    return [*history, event("result", 10, began=0, steps=STEPS, warnings=[], **theta(STEPS))]


def broken_rules(history: list[Event], scenario: Scenario = SYNC) -> set[str]:
    return {text.partition(":")[0] for text in violations(scenario, history)}


def test_a_correct_history_passes() -> None:
    assert not broken_rules([*correct_history(), event("saved", 3.9, version=3), read(STEPS)])


@pytest.mark.parametrize(
    ("rule", "change"),
    [
        ("origin", lambda read: read["blocks"][1].update(origin=8)),
        ("origin", lambda read: [block.update(origin=9) for block in read["blocks"]]),
        ("foreign", lambda read: read["blocks"][1]["ids"].reverse()),
        ("gap", lambda read: read["blocks"][1]["ids"][0].__setitem__(2, 0)),
        ("weights", lambda read: read["blocks"][1]["weights"][0].__setitem__(STEPS - 1, 2)),
        ("torn", lambda read: read["blocks"][1]["padding"].__setitem__(0, 1)),
        ("bits", lambda read: read["blocks"][1].update(chain=np.nextafter(read["blocks"][1]["chain"], 0))),
        ("mixed", lambda read: read["blocks"].__setitem__(1, theta(STEPS - 1)["blocks"][1])),
        ("mixed", lambda read: read.update(table=theta(STEPS - 1)["table"])),
        ("mixed", lambda read: read["table"].update(large=[theta(STEPS - 1)["table"]["ids"], read["table"]["ids"]])),
    ],
)
def test_a_wrong_theta_is_found(rule: str, change: Callable[[Event], object]) -> None:
    change(wrong := read(STEPS))
    assert rule in broken_rules([*correct_history(), wrong])


@pytest.mark.parametrize("part", ["blocks", "table"])
def test_a_push_on_an_old_theta_is_found_if_it_counts(part: str) -> None:
    history = correct_history()
    stale = history[-3] | {part: theta(0)[part]}
    assert broken_rules([*history, stale]) == {"stale"}
    assert not broken_rules([*history, stale | {"id": 1}])


def test_a_result_needs_all_steps() -> None:
    history = correct_history()
    history[-1] |= theta(STEPS - 1)
    assert broken_rules(history) == {"incomplete"}


def test_a_saved_step_is_never_repeated() -> None:
    assert broken_rules([*correct_history(), event("saved", 2.9, version=3)]) == {"lost"}


def test_a_result_goes_back_only_after_damage_and_with_a_warning() -> None:
    damaged = [*correct_history(), *fault("damaged snapshot")]
    assert not broken_rules([*damaged, read(3, FELL_BACK)])
    assert broken_rules([*damaged, read(3)]) == {"lost"}
    assert broken_rules([*damaged, read(3, FELL_BACK)], SYNC._replace(durability="log")) == {"lost"}
    assert broken_rules([*correct_history(), *fault("hidden snapshot"), read(3, FELL_BACK)]) == {"fallback"}


@pytest.mark.parametrize("scenario", [SYNC._replace(repeat=False), SYNC._replace(durability="log")])
def test_a_confirmed_push_has_to_count(scenario: Scenario) -> None:
    history = [*correct_history(), event("pushed", 2, rank=0, step=1, id=1, loop=0)]
    assert not broken_rules(history)
    assert broken_rules(history, scenario) == {"unconfirmed"}


@pytest.mark.parametrize(
    ("rule", "failure", "cause"),
    [
        ("error", event("error", 13, began=11, type="RequestError", text=""), "full disk"),
        ("exit", event("exit", 13, began=12, status=2, process="server0"), "hidden snapshot"),
    ],
)
def test_a_failure_needs_a_cause(rule: str, failure: Event, cause: str) -> None:
    assert not broken_rules([*fault(cause), failure])
    assert broken_rules([*fault("kill"), failure]) == {rule}
    assert broken_rules([*fault(cause), failure | {"began": 15, "time": 16}]) == {rule}


def test_a_stall_and_a_discarded_theta_are_violations() -> None:
    warning = event("warning", 1, text="this worker has the wrong θ from a:1, and discards it")
    assert broken_rules([event("stall", 1, text=""), warning]) == {"stall", "wrong θ"}
