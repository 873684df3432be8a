"""Seeded simulations of training with every kind of fault. See `python -m tests.simulation --help`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

import pytest

from tests.simulation.disk import Disk, Os
from tests.simulation.disk import Path as SimulatedPath
from tests.simulation.focuses import (
    FAULTLESS_SUMS,
    JOB_CHANGES,
    LARGE_TABLES,
    LARGE_TABLES_ON_FULL_DISKS,
    NAMED,
    SERVER_BIT_FLIPS,
    SERVERS,
    SITES_COME_AND_GO,
    SPEEDS,
    SUM_SWITCHES,
    SUMS_WITH_WORKER_FAULTS,
    UNRELIABLE_SUMS,
)
from tests.simulation.loop import Clock, Process
from tests.simulation.reach import IN_TRAINING, KINDS, MIN_SHARES, NO_VERDICT, Reach
from tests.simulation.seeds import Seed, run_one
from tests.simulation.situations import LIFE_SITUATIONS, SITUATIONS, STORE_SITUATIONS
from tests.simulation.world import World

#: One seed for each focus of the ordinary seeds.
TRACED_SEEDS = range(16)


#: Where each of the rarer situations is likely.
LIKELY_IN = {
    **dict.fromkeys(LIFE_SITUATIONS, JOB_CHANGES),
    **dict.fromkeys(STORE_SITUATIONS, LARGE_TABLES),
    "old rows are read that the disk had no room for": LARGE_TABLES_ON_FULL_DISKS,
    "a snapshot is cancelled": SERVERS,
    "older snapshots are checked": SERVER_BIT_FLIPS,
    "a continued job takes over its tables": replace(JOB_CHANGES, has_rows=1.0),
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


@pytest.mark.ci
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


@pytest.mark.ci
@pytest.mark.parametrize("focus", NAMED)
def test_each_named_focus_passes_without_a_planted_error(focus: str) -> None:
    assert not run_one(Seed(0, focus)).violation


def test_a_reach_that_has_dropped_is_reported() -> None:
    reach = Reach(1000, Counter(dict.fromkeys(MIN_SHARES, 800)), Counter(KINDS), Counter(SITUATIONS))
    assert reach.shortfalls() == []
    reach.seeds_that.update({IN_TRAINING: -1, NO_VERDICT: 10})
    del reach.strikes["cut power"]
    assert reach.shortfalls() == [
        "fewer than 80% of the seeds have a fault during training",
        "at least 1% of the seeds have no verdict",
        "'cut power' never strikes during training",
    ]


def test_a_fault_before_the_first_update_does_not_count_as_one_during_training() -> None:
    world = World(0, focus=replace(FAULTLESS_SUMS, faults=("kill worker",), fault_counts=(1,)))
    (fault,) = world.scenario.faults
    world.scenario = replace(world.scenario, faults=(fault._replace(trigger="phase", count=2, delay_s=0.0),))
    world.run()
    assert (world.faults.at_start, world.faults.in_training) == ({"kill worker": 1}, {})


def test_a_rename_that_survives_a_power_cut_names_the_file_that_was_renamed() -> None:
    def write(disk: Disk) -> None:
        disk.open("/partial", write=True)
        SimulatedPath("/partial").unlink()
        file = disk.open("/partial", write=True)
        file.write(b"data")
        Os(Random(0)).fsync(file.fileno())
        SimulatedPath("/partial").rename(SimulatedPath("/file"))

    for seed in range(100):
        process = Process("writer", Clock(), lambda: 0.0)
        process.disk = disk = Disk(lambda: 0.0)
        process.run(partial(write, disk))
        disk.power_lost(process.clock.now, Random(seed))
        inode = disk.content.directories["/"].get("file")
        assert inode is None or disk.content.files[inode] == b"data"


def test_a_thread_proceeds_between_other_events_until_its_process_is_killed() -> None:
    process, steps = Process("server", Clock(), lambda: 1.0), []

    def count() -> None:
        for step in range(5):
            steps.append(step)
            process.threads.pause()

    process.run(lambda: process.threads.submit(None, count))
    process.clock.at(process.clock.now + 2.5, None, process.kill)
    with suppress(IndexError):
        while True:
            process.clock.step()
    process.clean_up()
    assert steps == [0, 1]


def test_a_power_cut_can_still_lose_what_a_killed_process_had_not_synced() -> None:
    def survives(seed: int) -> bool:
        disk, clock = Disk(lambda: 0.0), Clock()
        Process("writer", clock, lambda: 0.0).run(lambda: disk.open("/file", write=True).write(b"data"))
        disk.process_died(clock.now)
        assert b"data" in disk.content.files.values()
        disk.power_lost(clock.now, Random(seed))
        return b"data" in disk.content.files.values()

    assert {survives(seed) for seed in range(20)} == {False, True}
