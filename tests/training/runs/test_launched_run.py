"""`paramserver launch` with a job file, in this process."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver import Job, RequestError
from paramserver.launch.ranks.environment import Group
from paramserver.training.runs.launch import Launch
from paramserver.training.runs.launched_run import launch_job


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
    for rank in range(2):
        launch = Launch(tmp_path / "run", Group(rank, world_size), server_per_machine=server_per_machine)
        with pytest.raises(RequestError, match=why):
            launch_job(launch, job, tmp_path, None)
    assert not (tmp_path / "run").exists()


def test_missing_ranks_are_reported_once_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("paramserver.launch.ranks.leader.START_S", 1)
    monkeypatch.setattr("paramserver.launch.ranks.leader._LATE_S", 0)
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:linear"}, "train": {"steps": 3}})
    result = launch_job(Launch(tmp_path / "run", Group(0, 3), processes=1), job, tmp_path, None)
    assert result is not None
    assert result.status == "done"
    [message] = [message for message in caplog.messages if "ranks" in message]
    assert message.startswith("only 1 of 3 ranks")
    assert "without ranks 1, 2," in message
    assert "set MASTER_ADDR" in message
