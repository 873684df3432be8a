"""Checks a history against the guarantees. This module is pure, and imports nothing of the product.

`program` describes the parts of θ. Each violation begins with the name of its rule.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from tests.chaos.history.events import Event
from tests.chaos.history.scenario import FILE_FAULTS, JOBS, MAX_STEPS, RANKS, RESOURCE_FAULTS, STALENESS, Scenario

Block = Mapping[str, Any]
ByKind = Mapping[str, list[Event]]

#: No rank leads by more in async: the default staleness, or a tenth of the steps.
ASYNC_LEAD = max(3, MAX_STEPS // 10)


def violations(scenario: Scenario, history: Sequence[Event]) -> list[str]:
    """Return a description of each broken guarantee."""
    events: ByKind = defaultdict(list)
    for event in history:
        events[event["kind"]].append(event)
    pushes = {push["id"]: push for push in events["push"]}
    counted = {int(each) for result in events["result"] for each in _ids(result["blocks"][0]).flat}
    found = [*_check_processes(scenario, events)]
    for event in events["push"] + events["read"] + events["result"]:
        problems = [*_check_blocks(scenario, event, pushes, events["init"])]
        if event["kind"] != "push":
            problems += _check_single_version(event)
            problems += _check_nothing_lost(scenario, event, pushes, events)
        elif event["id"] in counted:
            problems += _check_staleness(scenario, event)
        source = f"{event['process']}, {event['kind']} of job {event['job']} at {event['time']:.3f}"
        found += [f"{problem} ({source})" for problem in problems]
    return [*dict.fromkeys([*found, *_check_confirmed_pushes(scenario, events, counted)])]


def chain_gradient(chain: float, rank: int, step: int) -> float:
    """Return a gradient that depends on the last bits of the pulled value."""
    return (chain * 1000.1 + step + rank / 3) % 1 - 0.5


def expected_chain(steps: int, momentum: float) -> float:
    """Return the chain after some steps of sync, by the formula in docs/programs.md."""
    chain = velocity = 0.0
    for step in range(steps):
        velocity = momentum * velocity + sum(chain_gradient(chain, rank, step) for rank in range(RANKS)) / RANKS
        chain -= RANKS * velocity
    return chain


def has_fallen_back(event: Event) -> bool:
    """Return whether a reader was warned that the job has returned to an older snapshot."""
    return any("fell back" in text for text in event["warnings"])


def _ids(block: Block) -> Any:
    """Return the id of the push in each cell, or 0; shape (rank, step)."""
    weights = np.array(block["weights"])
    return np.rint(block["ids"] / np.where(weights, weights, 1))


def _steps(block: Block) -> Any:
    """Return the number of steps of each rank."""
    return np.count_nonzero(block["weights"], axis=1)


def _is_close(values: Any, expected: Any) -> bool:
    return np.allclose(values, expected, rtol=1e-12, atol=0)


def _check_blocks(scenario: Scenario, event: Event, pushes: Mapping[int, Event], inits: list[Event]) -> Iterator[str]:
    """Each server's part of θ is one `init` of this job plus the first steps of each rank, each applied once."""
    origins = {block["origin"] for block in event["blocks"]}
    if len(origins) > 1 or not origins <= {init["origin"] for init in inits if init["job"] == event["job"]}:
        yield "origin: θ does not come from a single init of this job"
    for number, block in enumerate(event["blocks"]):
        ids = _ids(block)
        for (rank, step), push_id in np.ndenumerate(ids):
            push = pushes.get(int(push_id), {})
            if push_id and (push.get("job"), push.get("rank"), push.get("step")) != (event["job"], rank, step):
                yield f"foreign: nobody pushed the value for rank {rank}, step {step} in block {number}"
        if (np.diff((ids != 0).astype(int)) > 0).any():
            yield f"gap: block {number} lacks a step, but has a later one"
        # After k steps, a gradient of 1 has moved θ by 1 + momentum + … + momentum^(k − 1).
        weights = np.sort(np.array(block["weights"])[ids != 0])
        # Outside sync, the last step may still lack some of its pushes.
        missing = 0 if scenario.mode == "sync" else -weights.size % RANKS
        ages = 1 + (np.arange(weights.size) + missing) // RANKS
        if not _is_close(weights, (1 - scenario.momentum**ages) / (1 - scenario.momentum)):
            yield f"weights: block {number} has a repeated push, or the optimizer's state is wrong"
        if not _is_close(block["padding"], weights.sum()):
            yield f"torn: the values of block {number} have different versions"
        if scenario.mode == "sync" and block["chain"] != expected_chain(_steps(block)[0], scenario.momentum):
            yield f"bits: block {number} differs from a plain loop"


def _check_single_version(event: Event) -> Iterator[str]:
    """All blocks and the table have the same pushes."""
    first, *others = event["blocks"]
    if any((block["ids"], block["weights"]) != (first["ids"], first["weights"]) for block in others):
        yield "mixed: the blocks have different pushes"
    table = event.get("table")
    if table and not (_is_close(table["ids"], _ids(first)) and _is_close(table["counters"], first["padding"][0])):
        yield "mixed: the table and the blocks have different pushes"
    if table and "large" in table and not _is_close(table["large"], [table["ids"]] * 2):
        yield "mixed: some rows of the large table have other pushes than the small table"


def _check_staleness(scenario: Scenario, push: Event) -> Iterator[str]:
    """A push that counts was computed on a θ that its mode allows."""
    step = push["step"]
    lowest = {"sync": step, "ssp": step - STALENESS, "async": step - ASYNC_LEAD}[scenario.mode]
    parts = [_steps(block) for block in push["blocks"]]
    if "table" in push:
        parts.append(np.count_nonzero(push["table"]["ids"], axis=1))
    if any(steps[push["rank"]] != step or steps.min() < lowest for steps in parts):
        yield f"stale: step {step} was computed on a θ whose parts have the steps {np.array(parts).tolist()}"
    elif scenario.mode == "sync":
        yield from _check_single_version(push)


def _check_nothing_lost(scenario: Scenario, read: Event, pushes: Mapping[int, Event], events: ByKind) -> Iterator[str]:
    """A reader gets all that was announced as saved. Only a damaged snapshot may undo that, and then with a warning."""
    block = read["blocks"][0]
    if read["kind"] == "result" and (_steps(block) != read["steps"]).any():
        yield f"incomplete: the result has {_steps(block).tolist()} of {read['steps']} steps"
    if has_fallen_back(read):
        if not any(fault["name"] == "damaged snapshot" and fault["time"] < read["time"] for fault in events["fault"]):
            yield "fallback: the job fell back, although no snapshot was damaged"
        if scenario.durability != "log":
            return
    pushes_per_version = RANKS if scenario.mode == "sync" else 1
    promises = [(saved, saved["version"] * pushes_per_version) for saved in events["saved"]]
    promises += [(result, result["steps"] * RANKS) for result in events["result"]]
    times = [pushes[int(each)]["time"] for each in _ids(block).flat if int(each) in pushes]
    # A result is final, so it also has to include what was saved while its loop ran.
    began = read["time"] if read["kind"] == "result" and read["steps"] == dict(JOBS)[read["job"]] else read["began"]
    for promise, count in promises:
        # A repeated step has a new id, so the time of its push shows that the first one was lost.
        kept = sum(time < promise["time"] for time in times)
        if promise["job"] == read["job"] and promise["time"] < began and kept < count:
            yield f"lost: {count} pushes were saved at {promise['time']:.3f}, but only {kept} of them are left"
            return


def _check_confirmed_pushes(scenario: Scenario, events: ByKind, counted: set[int]) -> Iterator[str]:
    """A push that has returned counts: always with the log, and with `repeat=False` if its loop ends normally."""
    ended_loops = {result["began"] for result in events["result"]}
    ended_jobs = {result["job"] for result in events["result"] if result["steps"] == dict(JOBS)[result["job"]]}
    for push in events["pushed"]:
        is_promised = scenario.durability == "log" or (not scenario.repeat and push["loop"] in ended_loops)
        if is_promised and push["job"] in ended_jobs and push["id"] not in counted:
            yield f"unconfirmed: job {push['job']} lacks the confirmed push of rank {push['rank']}, step {push['step']}"


def _check_processes(scenario: Scenario, events: ByKind) -> Iterator[str]:
    """No process hangs or gets a wrong θ, and none fails unless a fault of a server's storage explains it."""

    def is_during(kinds: Sequence[str], began: float, ended: float) -> bool:
        numbers = {fault["number"] for fault in events["fault"] if fault["name"] in kinds and fault["time"] < ended}
        return bool(numbers - {repair["number"] for repair in events["repaired"] if repair["time"] < began})

    for stall in events["stall"]:
        yield f"stall: {stall['text']}"
    for warning in events["warning"]:
        if "has the wrong θ" in warning["text"]:
            yield f"wrong θ: {warning['process']}: {warning['text']}"
    for error in events["error"]:
        is_requested = error["type"] == "RolledBack" and not scenario.repeat
        # A job that has failed for lack of a resource stays failed after the repair, until a rank resumes it.
        began = 0.0 if "there is no room" in error["text"] else error["began"]
        if not is_requested and not is_during([*RESOURCE_FAULTS, *FILE_FAULTS], began, error["time"]):
            yield f"error: {error['process']} got {error['type']}: {error['text']}"
    for ended in events["exit"]:
        is_refusal = ended["process"].startswith("server") and ended["status"] > 0
        causes = "damaged snapshot", "hidden snapshot", "unreadable snapshot"
        if not (is_refusal and is_during(causes, ended["began"], ended["time"])):
            yield f"exit: {ended['process']} ended with status {ended['status']}"
