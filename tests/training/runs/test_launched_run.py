"""The rank of a process, and the world size."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver import Job, RequestError
from paramserver.training.launcher import Launch, find_launch, run_first_rank, run_other_rank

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
        (TORCHRUN | KEY, Launch(1, 4, "node1:29500", "node1:29502")),
        (TORCHRUN | KEY | {"TORCHELASTIC_USE_AGENT_STORE": "True"}, Launch(1, 4, "node1:29501", "node1:29502")),
        (TORCHRUN | KEY | {"MASTER_ADDR": "fd00::1"}, Launch(1, 4, "[fd00::1]:29500", "[fd00::1]:29502")),
        ({"JOB_COMPLETION_INDEX": "7"}, Launch(7, 0, "")),
    ],
)
def test_the_innermost_launcher_determines_the_rank(environment: dict[str, str], launch: Launch) -> None:
    assert find_launch(environment) == launch


@pytest.mark.parametrize(
    ("environment", "why"),
    [
        ({}, "no launcher has started this command"),
        (BATCH, "start the command with srun"),
        ({"RANK": "first"}, "the variable RANK is 'first'"),
    ],
)
def test_a_missing_launcher_is_an_error_with_a_remedy(environment: dict[str, str], why: str) -> None:
    with pytest.raises(RequestError, match=why):
        find_launch(environment)


@pytest.mark.parametrize(
    ("sections", "world_size", "server_per_machine", "why"),
    [
        ({"train": {"refuse_norm": 9.0}}, 2, True, "leave out --server-per-machine.*refuse_norm = 9 needs whole"),
        ({}, 0, True, "set WORLD_SIZE"),
        ({"server": {"partitions": 2}}, 2, False, "add --server-per-machine"),
    ],
)
def test_every_rank_refuses_an_impossible_number_of_servers(
    tmp_path: Path, sections: dict[str, object], world_size: int, server_per_machine: bool, why: str
) -> None:
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:linear"}} | sections)
    with pytest.raises(RequestError, match=why):
        run_first_rank(job, tmp_path, tmp_path / "run", Launch(0, world_size), server_per_machine, None)
    with pytest.raises(RequestError, match=why):
        run_other_rank(job, tmp_path, tmp_path / "run", Launch(1, world_size), server_per_machine)
    assert not (tmp_path / "run").exists()


def test_missing_ranks_are_reported_once_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("paramserver.training.launcher.START_S", 0)
    monkeypatch.setattr("paramserver.launch.ranks.rank.automatic_processes", lambda: 1)
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:linear"}, "train": {"steps": 3}})
    assert run_first_rank(job, tmp_path, tmp_path / "run", Launch(0, 3), False, None).status == "done"
    [message] = [message for message in caplog.messages if "ranks" in message]
    assert message.startswith("only 1 of 3 ranks")
    assert "without ranks 1, 2," in message
    assert "set MASTER_ADDR" in message
