"""The rank of a process, and the world size."""

from __future__ import annotations

import pytest

from paramserver import RequestError
from paramserver.client.clusters.launcher import Launch, find_launch

BATCH = {"SLURM_PROCID": "0", "SLURM_NTASKS": "6"}
STEP = BATCH | {"SLURM_PROCID": "4", "SLURM_STEP_NUM_TASKS": "6"}
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "node1", "MASTER_PORT": "29500"}
KEY = {"PARAMSERVER_KEY": "x"}


@pytest.mark.parametrize(
    ("environment", "launch"),
    [
        (STEP, Launch(4, 6, "")),
        ({"SLURM_PROCID": "0"}, Launch(0, 0, "")),
        (BATCH | {"OMPI_COMM_WORLD_RANK": "2", "OMPI_COMM_WORLD_SIZE": "3"}, Launch(2, 3, "")),
        (STEP | {"PMI_RANK": "2", "PMI_SIZE": "3"}, Launch(2, 3, "")),
        (BATCH | TORCHRUN, Launch(1, 4, "")),
        (TORCHRUN | KEY, Launch(1, 4, "node1:29500")),
        (TORCHRUN | KEY | {"TORCHELASTIC_USE_AGENT_STORE": "True"}, Launch(1, 4, "node1:29501")),
        ({"JOB_COMPLETION_INDEX": "7"}, Launch(7, 0, "")),
    ],
)
def test_the_nearest_launcher_says_which_rank_this_is(environment: dict[str, str], launch: Launch) -> None:
    assert find_launch(environment) == launch


@pytest.mark.parametrize(
    ("environment", "why"),
    [
        ({}, "no launcher has started this command"),
        (BATCH, "start the command with srun"),
        ({"RANK": "first"}, "the variable RANK is 'first'"),
    ],
)
def test_without_a_launcher_the_way_on_is_told(environment: dict[str, str], why: str) -> None:
    with pytest.raises(RequestError, match=why):
        find_launch(environment)
