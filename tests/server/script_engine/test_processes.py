"""When a script's job ends, and which worker gets the main process."""

from __future__ import annotations

from paramserver.server.script_engine.processes import WORKER_DISCOVERY_S, Outcome, Process, Processes


def report(processes: Processes, worker: str, process: Process, preference: int = 0) -> Outcome | None:
    processes.report(worker, [process], "", 1, preference, max(processes.reported_at, 0.0) + 1.0)
    return processes.outcome(idle=[])


def test_a_script_without_join_is_done_only_when_one_worker_has_returned_its_files() -> None:
    processes = Processes(is_restored=False)
    for _ in range(int(WORKER_DISCOVERY_S) + 1):
        assert report(processes, "a", Process("a/0", 0)) is None
        assert report(processes, "b", Process("b/0", 0)) is None
    assert processes.main == "a/0"
    # The worker holds back the exit status during the upload.
    assert report(processes, "a", Process("a/0", None, is_main=True)) is None
    outcome = report(processes, "a", Process("a/0", 0, is_main=True))
    assert outcome is not None
    assert (outcome.is_done, outcome.never_joined) == (True, True)


def test_files_that_have_not_come_back_make_the_job_fail() -> None:
    processes = Processes(is_restored=False)
    assert report(processes, "a", Process("a/0", 0, is_main=True, error="disk full")) == Outcome(False, "disk full")


def test_the_worker_with_the_highest_preference_comes_first() -> None:
    processes = Processes(is_restored=False)
    for worker, preference in (("other", 0), ("owner", 1), ("with files", 2)):
        report(processes, worker, Process(worker), preference)
    assert [*processes.running()] == ["with files", "owner", "other"]
