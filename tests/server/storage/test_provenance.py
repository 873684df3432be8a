"""What is written down of the versions of θ: it goes back with θ, and never stands in the way of training."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.server.storage.provenance import FILE, Origins, Provenance, origin_of
from paramserver.wire.errors import RequestError
from server.storage.test_wal import job


def update(version: int, worker: str = "w") -> Apply:
    gradients = (GradientHeader(worker, shard, 9, version - 1, version - 1, 2, 0.5) for shard in (0, 1))
    return Apply(version, version, tuple(gradients))


def written(folder: Path, *versions: int, at: int = 0, job_id: str = "j", worker: str = "w") -> None:
    """Write down updates as a server would that goes on from version `at`."""
    provenance = Provenance(folder, job_id, job(), at, job().train)
    for version in versions:
        provenance.applied(update(version, worker))
    provenance.write()
    provenance.close()


def test_what_a_crash_took_back_is_forgotten_and_made_again(tmp_path: Path) -> None:
    written(tmp_path, 1, 2, 3, 4)
    written(tmp_path, 3, at=2, worker="other")
    with closing(Origins(tmp_path)) as origins:
        assert origins.newest == 3
        workers = [[c.worker for c in u.gradients] for u in origins.updates(0, 9)]
    assert workers == [["w", "w"], ["w", "w"], ["other", "other"]]
    with pytest.raises(RequestError, match="versions 1 to 3 are recorded"):
        origin_of(tmp_path, 4)


def test_another_job_begins_with_nothing(tmp_path: Path) -> None:
    written(tmp_path, 1, 2)
    written(tmp_path, 1, job_id="k")
    with closing(Origins(tmp_path)) as origins:
        assert (origins.job_id, origins.newest) == ("k", 1)


def test_a_broken_file_is_put_aside_and_said(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / FILE).write_bytes(b"not a database, but long enough to be taken for one" * 40)
    with pytest.raises(RequestError, match="cannot be read"):
        Origins(tmp_path)
    written(tmp_path, 1)
    assert "is damaged" in caplog.text
    assert (tmp_path / f"{FILE}.broken").exists()
    assert origin_of(tmp_path, 1)[0].version == 1


def test_what_cannot_be_written_now_is_written_later(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = tmp_path / "not there yet"
    provenance = Provenance(folder, "j", job(), 0, job().train)
    provenance.applied(update(1))
    provenance.write()
    assert "training continues" in caplog.text
    folder.mkdir()
    provenance.applied(update(2))
    provenance.hashed(2, "hash")
    provenance.write()
    provenance.close()
    with closing(Origins(folder)) as origins:
        assert origins.newest == 2
        assert origins.oldest == 1
        assert origins.hashes() == {2: "hash"}


def test_a_directory_without_it_says_so(tmp_path: Path) -> None:
    with pytest.raises(RequestError, match=f"holds no {FILE}"):
        Origins(tmp_path)


def test_a_disk_that_stays_full_costs_bounded_memory_and_leaves_a_named_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("paramserver.server.storage.provenance.PENDING", 20)
    monkeypatch.setattr("paramserver.server.storage.provenance.KEPT", 100)
    folder = tmp_path / "not there yet"
    provenance = Provenance(folder, "j", job(), 0, job().train)
    provenance.full = provenance.write
    for version in range(1, 1001):
        provenance.applied(update(version))
    in_memory = sum(isinstance(entry, Apply) for entry in provenance._unwritten)
    assert 50 <= in_memory < 70
    folder.mkdir()
    provenance.write()
    for version in range(1001, 1004):
        provenance.applied(update(version))
    provenance.write()
    provenance.close()
    assert f"the provenance of versions {in_memory + 1} to 1000 was not recorded" in caplog.text
    assert origin_of(folder, in_memory)[0].version == in_memory
    assert origin_of(folder, 1001)[0].version == 1001
    for missing in (in_memory + 1, 500, 1000):
        with pytest.raises(RequestError, match=f"version {missing}: versions {in_memory + 1} to 1000 are missing"):
            origin_of(folder, missing)
    with pytest.raises(RequestError, match="versions 1 to 1003 are recorded"):
        origin_of(folder, 1004)


def test_the_file_of_a_long_run_keeps_the_newest_versions_and_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("paramserver.server.storage.provenance.RECORDED", 100)
    written(tmp_path, *range(1, 51))
    with closing(Origins(tmp_path)) as origins:
        assert (origins.oldest, origins.newest) == (1, 50), "100 gradients fit"
    for start in range(50, 1000, 5):
        written(tmp_path, *range(start + 1, start + 6), at=start)
    provenance = Provenance(tmp_path, "j", job(), 1000, job().train)
    for version in range(1001, 2001):
        provenance.applied(update(version))
        provenance.hashed(version, "hash")
        provenance.write()
    provenance.close()
    with closing(Origins(tmp_path)) as origins:
        assert 1945 <= origins.oldest <= 1951
        assert list(origins.hashes()) == list(range(origins.oldest, 2001))
        oldest = origins.oldest
    with pytest.raises(RequestError, match=f"keeps the newest 100 gradients, which made versions {oldest} to 2000"):
        origin_of(tmp_path, 7)
    with pytest.raises(RequestError, match=f"versions {oldest} to 2000 are recorded"):
        origin_of(tmp_path, 2001)
    written(tmp_path, 2, job_id="k")
    with pytest.raises(RequestError, match="versions 1 to 1 are missing"):
        origin_of(tmp_path, 1)
