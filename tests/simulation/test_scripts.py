"""Scripts survive the faults of the simulation, which finds each planted error."""

from __future__ import annotations

from collections import Counter

import pytest

from paramserver.server.script_engine.saved_state import RunIdentity, StateChoice
from tests.simulation.mutations import Mutation, mutated
from tests.simulation.scripts import FAULTS, ScriptWorld, States

SEEDS = 200
#: The minimum share of seeds with a fault in each phase. `pytest -rP` shows the counts.
MIN_REACH = {"start-up": 0.4, "training": 0.8, "after the loop": 0.4}

_LOOPS, _PROCESSES = "server.script_engine.loops:Loops.", "server.script_engine.processes:Processes."
_CONTROLLER = "server.script_controller.controller:ScriptController."
_ROUNDS, _REDUCTION = "server.script_engine.rounds:RoundScheduler.", "worker.all_reduce.reduction:Reduction."
_PARTICIPANT = "worker.all_reduce.participant:Participant."

MUTATIONS = (
    Mutation(
        "admit a process with an old state", _LOOPS + "_admit", "saved_round, loop.saved)", "loop.round, loop.saved)"
    ),
    Mutation(
        "close a round before all have the sum", _ROUNDS + "_is_complete", "all(report.has_sum", "any(report.has_sum"
    ),
    Mutation("ignore a broken connection", _ROUNDS + "on_connections", "if connections.broken", "if False"),
    Mutation("give a new plan the old number", _ROUNDS + "_open", "self.plan.number + 1", "self.plan.number"),
    Mutation(
        "add in the order of arrival",
        _REDUCTION + "_reduce_scatter",
        "(start, right if node == left else left)",
        "next((k for k in self._waiting if k[0] == start), None)",
    ),
    Mutation("send a sum before it is complete", _REDUCTION + "_store_sum", "self.total.is_complete and", ""),
    Mutation("add a chunk of an earlier plan", _PARTICIPANT + "_accept_chunk", "attempt != self._attempt or", ""),
    Mutation("drop a chunk that comes early", _PARTICIPANT + "post", "self._accept_chunk(attempt, chunk)", "pass"),
    Mutation("use the memory of a kept sum again", _PARTICIPANT + "_on_result", "if each is not total", ""),
    Mutation("admit more processes than shards", _CONTROLLER + "_begin_loop", "].shards)", "].shards // 2 + 1)"),
    Mutation("forget the number of shards", _CONTROLLER + "save", '"shards": loop.shards', '"shards": 1'),
    Mutation(
        "let any process run a block first", "server.script_engine.blocks:Blocks.enter", "process == first and", ""
    ),
    Mutation("tell every process that it is the main one", _PROCESSES + "tell", "return name == self.main", "return 1"),
    Mutation("keep the main process of a lost machine", _PROCESSES + "report", ">= WORKER_TIMEOUT_S", ">= math.inf"),
    Mutation("ignore the echo of the main process", _PROCESSES + "report", "if process.is_main and", "if False and"),
    Mutation("let nobody take over after the loop", _PROCESSES + "outcome", "self.restart[usable[0]] =", "_ ="),
    Mutation("end the job without a main process", _PROCESSES + "outcome", "not self._has_had_main and", ""),
)


def test_a_script_without_faults_ends() -> None:
    for seed in range(20):
        ScriptWorld(seed, faults=()).run()


@pytest.mark.ci
def test_a_script_survives_faults() -> None:
    seeds_by_phase, kinds_in_training = Counter[str](), Counter[str]()
    for seed in range(SEEDS):
        world = ScriptWorld(seed)
        world.run()
        seeds_by_phase.update({phase for phase, _ in world.struck})
        kinds_in_training.update(kind for phase, kind in world.struck if phase == "training")
    reach = f"Seeds with a fault, of {SEEDS}: {dict(seeds_by_phase)}. Faults in training: {dict(kinds_in_training)}."
    print(reach)
    # `pytest.fail` raises no `AssertionError`, so a low reach cannot count as finding a planted error.
    for phase, share in MIN_REACH.items():
        if seeds_by_phase[phase] < share * SEEDS:
            pytest.fail(f"Fewer than {share:.0%} of the seeds have a fault in the phase {phase!r}. {reach}")
    if missing := set(FAULTS) - set(kinds_in_training):
        pytest.fail(f"{sorted(missing)} never strike in training. {reach}")


def test_a_script_survives_faults_while_its_states_are_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    find = States.find
    verified_at: dict[tuple[object, ...], float] = {}

    def find_slowly(states: States, run: RunIdentity) -> StateChoice | None:
        choice = find(states, run)
        if not choice.states:
            return choice
        key = (world.server, run.loop, choice.states[0].round)
        return choice if world.now >= verified_at.setdefault(key, world.now + 12.0) else None

    monkeypatch.setattr(States, "find", find_slowly)
    for seed in range(15):
        world = ScriptWorld(seed)
        world.run()
    assert verified_at


@pytest.mark.parametrize("is_cut_off", [False, True])
@pytest.mark.ci
def test_a_process_that_was_silent_catches_up_without_starting_again(is_cut_off: bool) -> None:
    fetched = 0
    for seed in range(15):
        world = ScriptWorld(seed, faults=())
        world.shards, world.steps, world.breaks, world.spare_sums = 9, [60], "", 100
        while world.server is None or world.server.loops.rounds.round < 3:
            world.tick()
        silent = world.process(world.random.choice(world.server.loops.present))
        assert silent is not None
        if is_cut_off and not any(each.is_main for each in silent.machine.processes):
            silent.machine.cut_until = world.now + 35
        else:
            silent.stalled_until = world.now + 8
        world.run()
        assert not silent.exit_status, world.trace
        fetched += world.fetched
    assert fetched


def test_a_seed_repeats_its_run() -> None:
    first, second = ScriptWorld(1), ScriptWorld(1)
    first.run()
    second.run()
    assert first.trace == second.trace


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
@pytest.mark.ci
def test_the_simulation_finds_each_planted_error(mutation: Mutation) -> None:
    # An error of another type would show only that the planted code is invalid.
    with mutated(mutation), pytest.raises(AssertionError, match=r"^seed \d+: AssertionError"):
        test_a_script_survives_faults()
