"""The recipes of `docs/backup.md` give usable backups, however often the servers replace their files."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from paramserver.server.controller.recovery import newest_common
from paramserver.server.storage.state_directory import StateDirectory
from tests.processes.cluster import Cluster, until
from tests.processes.test_partitions import Servers, has_snapshot, partitioned, slow_job, undisturbed

PAGE = Path(__file__).parents[2] / "docs" / "backup.md"
NEWEST_SNAPSHOT, PAUSE_AND_COPY = re.findall(r"```sh\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)

STEPS = 70


def back_up(folder: Path, recipe: str, servers: Servers, target: Path) -> bool:
    """Run a recipe, and move its result to `target` as one `state-N` for each server. Return whether it succeeded."""
    pids = " ".join(str(control.process.pid) for control in servers.controls)
    # A shorter pause allows more backups.
    script = recipe.replace("sleep 1", "sleep 0.02").replace("state/", "state-0/")
    done = subprocess.run(
        ["sh", "-c", script], cwd=folder, env=os.environ | {"PIDS": pids}, capture_output=True, check=False
    )
    if done.returncode or (recipe == PAUSE_AND_COPY and b"complete" not in done.stdout):
        shutil.rmtree(folder / "backup")
        return False
    shutil.move(folder / "backup", target if recipe == PAUSE_AND_COPY else target / "state-0")
    return True


def restorable_version(backup: Path) -> int | None:
    ranges = []
    for state in backup.iterdir():
        with closing(StateDirectory(state)) as directory:
            ranges.append([(reach.version, reach.last) for reach in directory.reaches()])
    return newest_common(ranges)


@pytest.mark.long
@pytest.mark.parametrize(
    ("recipe", "count", "mode"),
    [
        (NEWEST_SNAPSHOT, 1, "sync"),
        (NEWEST_SNAPSHOT, 1, "async"),
        (PAUSE_AND_COPY, 2, "sync"),
        (PAUSE_AND_COPY, 2, "async"),
    ],
    ids=["snapshot-sync", "snapshot-async", "pause-sync", "pause-async"],
)
def test_every_backup_taken_during_training_can_be_restored(
    cluster: Cluster, recipe: str, count: int, mode: str
) -> None:
    tables = slow_job(
        cluster, train__mode=mode, train__steps=STEPS, server__durability="log", server__snapshot_every_s=0.01
    )
    expected = undisturbed(cluster, tables) if mode == "sync" else None
    servers = Servers(cluster, count, keep=True)
    servers.workers("a")
    cluster.gate.hold(4)
    servers.coordinator.submit(partitioned(tables, count))
    backups: list[Path] = []
    for step in range(4, STEPS - 20, 4):
        servers.coordinator.when(lambda status, last=step: min(status.clock, default=0) >= last)  # type: ignore[misc]
        until(lambda: has_snapshot(servers.coordinator), "a snapshot on all servers")
        # The servers replace their files during the next steps, while the recipe runs.
        cluster.gate.hold(step + 4)
        backups.append(cluster.folder / f"backup-{step}")
        until(lambda: back_up(cluster.folder, recipe, servers, backups[-1]), "a complete backup")
    cluster.gate.open()
    assert servers.coordinator.finish().state == "done"
    assert expected is None or servers.coordinator.bits() == expected
    versions = [restorable_version(backup) for backup in backups]
    assert all(versions), versions
    assert len(set(versions)) >= 5

    for backup in (backups[0], backups[len(backups) // 2]):
        for partition, control in enumerate(servers.controls):
            control.process.kill()
            control.process.wait()
            state = cluster.folder / f"state-{partition}"
            shutil.rmtree(state)
            shutil.copytree(backup / state.name, state)
        for partition in reversed(range(count)):
            servers.start(partition)
        # The worker still dates from the lost servers, and the second backup repeats the lease terms of the first.
        last = servers.coordinator.finish_across_restarts()
        assert (last.state, set(last.clock)) == ("done", {STEPS})
        assert expected is None or servers.coordinator.bits() == expected
