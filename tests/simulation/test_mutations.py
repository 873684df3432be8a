"""The simulation finds every bug in the list of mutations."""

from __future__ import annotations

import re

import pytest

from tests.simulation.mutations import MUTATIONS, Mutation, mutated
from tests.simulation.oracle import Undecided
from tests.simulation.world import World

#: A bug must be found within this many seeds. Most appear in more than a tenth of the runs of their focus.
SEEDS = 100
#: The same for a bug that ordinary seeds must find.
ORDINARY_SEEDS = 1000


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
@pytest.mark.ci
# Any new message reorders every run, so a mutation's seed may stop exposing it. Leave time for the whole search.
@pytest.mark.timeout(2 * ORDINARY_SEEDS)
def test_the_simulation_finds_each_mutation(mutation: Mutation) -> None:
    # The seed passes without the mutation. This comes first, to expose the same bug however it is written.
    World(mutation.seed, focus=mutation.focus).run()
    if (seed := _first_broken(mutation)) != mutation.seed:
        World(seed, focus=mutation.focus).run()


def _first_broken(mutation: Mutation) -> int:
    seeds = ORDINARY_SEEDS if mutation.focus is None else SEEDS
    with mutated(mutation):
        for seed in (mutation.seed, *range(seeds)):
            try:
                World(seed, focus=mutation.focus).run()
            except Undecided:
                continue
            except Exception as error:
                print(f"seed {seed}: {type(error).__name__}: {error}")
                # After a renaming, the planted code may simply be invalid.
                if re.search("NameError|AttributeError|TypeError", repr(error)):
                    raise
                return seed
    pytest.fail(f"{seeds} seeds find nothing wrong")


def test_every_mutation_matches_the_source_code() -> None:
    for mutation in MUTATIONS:
        with mutated(mutation):
            pass


def test_a_mutation_without_its_target_fails() -> None:
    mutation = Mutation("nothing", "server.engine.engine:Engine.check", "what is not there", "")
    with pytest.raises(AssertionError, match="0 times"), mutated(mutation):
        pass
