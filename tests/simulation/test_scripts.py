"""Scripts survive the faults of the simulation, which finds each planted error."""

from __future__ import annotations

import pytest

from tests.simulation.mutations import Mutation, mutated
from tests.simulation.scripts import ScriptWorld

SEEDS = 200

_LOOPS, _PROCESSES = "server.script.loops:Loops.", "server.script.processes:Processes."
_CONTROLLER = "server.controller.script_controller:ScriptController."

MUTATIONS = (
    Mutation("admit a process with an old state", _LOOPS + "_admit", "saved_round == loop.round", "True"),
    Mutation("admit more processes than shards", _CONTROLLER + "_begin_loop", "].shards)", "].shards // 2 + 1)"),
    Mutation("forget the number of shards", _CONTROLLER + "save", '"shards": loop.shards', '"shards": 1'),
    Mutation("let any process run a block first", "server.script.blocks:Blocks.enter", "process == first and", ""),
    Mutation("tell every process that it is the main one", _PROCESSES + "tell", "return name == self.main", "return 1"),
    Mutation("keep the main process of a lost machine", _PROCESSES + "report", "< SILENT_S", "< math.inf"),
    Mutation("ignore the echo of the main process", _PROCESSES + "report", "if each.is_main and", "if False and"),
    Mutation("let nobody take over after the loop", _PROCESSES + "outcome", "self.restart[usable[0]] =", "_ ="),
    Mutation("end the job without a main process", _PROCESSES + "outcome", "not self._has_had_main and", ""),
)


def test_a_script_without_faults_ends() -> None:
    for seed in range(20):
        ScriptWorld(seed, faults=()).run()


def test_a_script_survives_faults() -> None:
    for seed in range(SEEDS):
        ScriptWorld(seed).run()


def test_a_seed_repeats_its_run() -> None:
    first, second = ScriptWorld(1), ScriptWorld(1)
    first.run()
    second.run()
    assert first.trace == second.trace


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_the_simulation_finds_each_planted_error(mutation: Mutation) -> None:
    # An error of another type would show only that the planted code is invalid.
    with mutated(mutation), pytest.raises(AssertionError, match=r"^seed \d+: AssertionError"):
        test_a_script_survives_faults()
