"""Scripts survive the faults of the simulation, which finds each planted error."""

from __future__ import annotations

import pytest

from tests.simulation.mutations import Mutation, mutated
from tests.simulation.scripts import ScriptWorld

SEEDS = 300

_LOOPS, _PROCESSES = "server.script.loops:Loops.", "server.script.processes:Processes."
_CONTROLLER = "server.controller.script_controller:ScriptController."

MUTATIONS = (
    Mutation("admit a process with an old state", _LOOPS + "_admit", "saved_round == loop.round", "True"),
    Mutation("admit more processes than shards", _CONTROLLER + "_start", "loop.shards,", "loop.shards + 1,"),
    Mutation(
        "ignore the round of a process after a restart",
        _LOOPS + "_admit",
        "max(request.round, saved_round)",
        "saved_round",
    ),
    Mutation("tell every process that it is the main one", _PROCESSES + "tell", "return name == self.main", "return 1"),
    Mutation("let a replaced main process run", _PROCESSES + "replace_main", "if self.main and why:", "if False:"),
    Mutation("keep the main process of a lost machine", _PROCESSES + "report", "< SILENT_S", "< math.inf"),
    Mutation("ignore the echo of the main process", _PROCESSES + "report", "if each.is_main and", "if False and"),
    Mutation("let nobody take over after the loop", _PROCESSES + "outcome", "self.restart[usable[0]] =", "_ ="),
    Mutation("end the job without a main process", _PROCESSES + "outcome", "not self._has_had_main and", ""),
    Mutation("trust a main process that has not heard of it", _PROCESSES + "outcome", "not self.is_told", "False"),
    Mutation("name a main process at once after a restart", _PROCESSES + "may_name_main", ">= SETTLE_S", ">= 0"),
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
    with mutated(mutation), pytest.raises(AssertionError, match=f"seed {mutation.seed}: AssertionError"):
        ScriptWorld(mutation.seed).run()
    ScriptWorld(mutation.seed).run()
