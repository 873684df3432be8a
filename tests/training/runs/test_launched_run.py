"""`paramserver launch` with a job file, in this process."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver import Job, RequestError, train
from paramserver.launch.ranks.environment import Group
from paramserver.launch.ranks.leader import Leader
from paramserver.training.runs.launch import Launch
from paramserver.training.runs.launched_run import launch_job


@pytest.mark.parametrize(
    ("sections", "world_size", "server_per_machine", "why"),
    [
        ({"train": {"refuse_norm": 9.0}}, 2, True, "leave out --server-per-machine.*refuse_norm = 9 needs whole"),
        ({}, 0, True, "set WORLD_SIZE"),
        ({"server": {"servers": 2}}, 2, False, "add --server-per-machine"),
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


@pytest.mark.ci
def test_missing_ranks_are_reported_once_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("paramserver.launch.ranks.leader.START_TIMEOUT_S", 1)
    monkeypatch.setattr("paramserver.launch.ranks.leader._LATE_RANK_TIMEOUT_S", 0)
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:linear"}, "train": {"steps": 3}})
    result = launch_job(Launch(tmp_path / "run", Group(0, 3), processes=1), job, tmp_path, None)
    assert result is not None
    assert result.status == "done"
    [message] = [message for message in caplog.messages if "ranks" in message]
    assert message.startswith("only 1 of 3 ranks")
    assert "without ranks 1, 2," in message
    assert "set MASTER_ADDR" in message


@pytest.mark.long
@pytest.mark.parametrize("shares_disk", [True, False])
def test_a_run_whose_files_travel_continues_from_the_state_of_its_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, shares_disk: bool
) -> None:
    monkeypatch.setattr(Leader, "divide", lambda leader, *_: setattr(leader, "shares_disk", shares_disk))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    code = "from paramserver.tabular.models.linear import LinearRegression\nclass Line(LinearRegression): ...\n"
    (tmp_path / "line.py").write_text(code)
    launch = Launch(tmp_path / "run", hosts=["localhost"], processes=1, server_per_machine=True)
    for steps in (3, 6):
        sections = {"task": {"use": "line.py:Line"}, "data": {"source": "builtin:linear"}, "train": {"steps": steps}}
        job = Job.from_dict(sections).in_folder(tmp_path)
        result = launch_job(launch, job, tmp_path, None)
    assert result is not None
    assert result.theta_sha256 == train(job, workers=0).theta_sha256
    # Without a shared disk, so short a run may have no copy of a snapshot.
    assert "continuing the run" in caplog.text or not shares_disk
