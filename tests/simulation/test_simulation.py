"""Seeded simulations of training with every kind of fault. See `python -m tests.simulation --help`."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from tests.simulation.mutations import (
    FAULTLESS_SUMS,
    SITES_COME_AND_GO,
    SUM_SWITCHES,
    SUMS_WITH_WORKER_FAULTS,
    UNRELIABLE_SUMS,
)
from tests.simulation.scenario import SPEEDS
from tests.simulation.situations import SITUATIONS
from tests.simulation.world import World

#: These seeds cover several workers with crashes, a log with switches, an unreliable network, several servers,
#: sums, sites, and a program.
TRACED_SEEDS = (6, 46, 43, 26, 70, 1, 7, 152)


#: Where each of the rarer situations is likely.
LIKELY_IN = {
    "several sums come in one message": replace(
        FAULTLESS_SUMS, workers=(3,), partitions=(1,), together=1.0, has_rows=0.0
    ),
    "a sum is refused": SUM_SWITCHES,
    "a sum is partly a duplicate": UNRELIABLE_SUMS,
    "a stream ends in the middle of a sum": replace(
        FAULTLESS_SUMS,
        faults=("kill worker",),
        fault_counts=(20,),
        compute_s=(0.005,),
        lasting_s=(0.04,),
        steps=(8,),
        has_rows=0.0,
        partitions=(1,),
        together=0.0,
    ),
    "sums overlap on a follower": SUMS_WITH_WORKER_FAULTS,
    "a switch takes a sum back": replace(SUM_SWITCHES, fault_counts=(2,), shards=(4,), workers=(2,), compute_s=(0.3,)),
    "a validation lacks a site": replace(SITES_COME_AND_GO, modes=("backup_workers",)),
    "shards move by speed": SPEEDS,
    "shards are taken over within a round": replace(
        FAULTLESS_SUMS, faults=("slow worker",), fault_counts=(1,), compute_s=(0.3,)
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("situation", SITUATIONS)
def test_the_simulation_reaches_and_survives_each_situation(situation: str) -> None:
    for seed in range(100):
        world = World(seed, focus=LIKELY_IN.get(situation, FAULTLESS_SUMS))
        world.run()
        if world.situations.counts[situation]:
            return
    pytest.fail(f"100 seeds never reach the situation: {situation}")


@pytest.mark.long
def test_a_seed_gives_the_same_trace_in_every_process(tmp_path: Path) -> None:
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.simulation", "--seed", *map(str, TRACED_SEEDS)],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)), "PYTHONHASHSEED": seed},
            stdout=subprocess.PIPE,
        )
        for directory, seed in ((Path.cwd(), "1"), (tmp_path, "2"))
    ]
    one, other = (process.communicate()[0] for process in processes)
    assert one.count(b"\n") > 10 * len(TRACED_SEEDS)
    assert one == other
