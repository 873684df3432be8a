"""How a status is shown to people and to programs."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stderr
from unittest.mock import patch

import pytest
from rich.console import Console

from paramserver import Update
from paramserver.cli.output import print_status
from paramserver.cli.status_json import summary
from paramserver.client.connection.status import Status
from paramserver.client.progress.advice import idle_workers, missing_workers
from paramserver.client.progress.live import LiveView, fit_to_terminal, render
from paramserver.client.progress.terminal import PlainLines
from paramserver.client.progress.view import View
from paramserver.client.progress.words import ranges
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import to_enum
from paramserver.wire.transport.address import own_host


def text_of(view: object, width: int = 120) -> str:
    console = Console(file=io.StringIO(), width=width, color_system=None)
    console.print(view)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_the_summary_has_every_documented_key_and_is_json(status: pb.StatusResponse) -> None:
    found = json.loads(json.dumps(summary(Status(status))))
    documented = {
        "job",
        "mode",
        "version",
        "clock",
        "is_loss_recent",
        "workers",
        "shards",
        "waiting_for",
        "idle_workers",
        "staleness",
        "rejected",
        "bytes",
    }
    assert documented <= found.keys()
    assert (found["job"], found["mode"], found["version"], found["clock"]) == ("j1", "sync", 7, [7, 8, 7, 8])
    assert (found["step"], found["steps"], found["loss"]) == (7, 20, 0.25)
    assert found["staleness"] == {"0": 30, "2": 10}
    assert found["bytes"] == {"received": 480, "sent": 960}
    assert found["tables"] == {"emb": 1_234_567}
    assert found["waiting_for"][0]["worker"] == "w1"


def test_several_servers_are_listed_separately(status: pb.StatusResponse) -> None:
    assert summary(Status(status))["partitions"] == []
    status.partitions.add(state="ready", ready=True, version=7, elements=65_536)
    status.partitions.add(partition=1, address="b:1", state="no server answers at b:1", start=65_536, elements=1000)
    first, second = summary(Status(status))["partitions"]
    assert (first["partition"], first["address"], first["version"]) == (0, None, 7)
    assert (second["address"], second["start"], second["elements"]) == ("b:1", 65_536, 1000)
    shown = text_of(render(View(Status(status))))
    assert "65,536" in shown
    assert "no server answers at b:1" in shown


def test_the_summary_of_an_idle_server_says_that_there_is_no_job() -> None:
    found = summary(Status(pb.StatusResponse(state=pb.JOB_STATE_IDLE, reason="no job was submitted")))
    assert (found["job"], found["mode"], found["loss"], found["clock"]) == (None, None, None, [])


def test_the_view_shows_job_workers_and_whom_the_barrier_waits_for(status: pb.StatusResponse) -> None:
    status.seconds, earlier = 3, pb.StatusResponse(job_id="j1", seconds=1, step=3)
    shown = text_of(render(View().after(Status(earlier)).after(Status(status)), is_verbose=True))
    for part in (
        "linear_regression · sync · 4 shards · job j1 · train",
        "7/20 steps",
        "loss 0.25",
        "2 steps/s · 7 s left",
        "staleness 0.5 (max 2)",
        "480 B in, 960 B out",
        "rows of tables: emb 1,234,567",
        "refused pushes: 2 FENCED",
    ):
        assert part in shown
    late, early = (line for line in shown.splitlines() if line.startswith(("w0", "w1")))
    assert late.split() == ["w1", "0,", "2", "7", "14", "computes", "step", "7", "2.5", "s"]
    assert early.split() == ["w0", "1,", "3", "8", "16", "waits", "for", "w1", "2.4", "s"]
    status.bytes_received = status.bytes_sent = 0
    assert "B in" not in text_of(render(View(Status(status)), is_verbose=True)), "all tensors are in shared memory"


def test_the_view_lists_refusals_by_worker(status: pb.StatusResponse) -> None:
    status.workers[0].waits = "shard 1 at step 8 waits: round 7 misses shards 0, 2"
    status.workers[1].reasons["not_finite"] = 2
    status.left.append(
        pb.WorkerStatus(name="gone", rejected=3, reasons={"norm": 3}, state=pb.WORKER_STATE_LEFT, activity_s=9)
    )
    console = Console(file=io.StringIO(), width=200, color_system=None)
    console.print(render(View(Status(status))))
    shown = console.file.getvalue()  # type: ignore[attr-defined]
    assert "computes step 7; refused: 2 not_finite" in shown
    assert "of gone, which has left: 3 norm" in shown
    found = summary(Status(status))
    assert found["workers"][0]["waits"] == status.workers[0].waits
    assert found["workers"][1]["reasons"] == {"not_finite": 2}
    left = {"name": "gone", "state": "left", "left_s": 9, "work": None, "pushes": 0}
    assert found["left"] == [{**left, "rejected": 3, "reasons": {"norm": 3}}]


def test_the_view_shows_the_activity_of_every_worker(status: pb.StatusResponse) -> None:
    waits, computes = summary(Status(status))["workers"]
    assert (waits["activity"], waits["activity_s"], waits["waits_for"]) == ("waits", 2.4, ["w1"])
    assert (computes["activity"], computes["activity_s"], computes["work"]) == ("computes", 2.5, "step 7")
    for change, expected in (
        ({"waits_for": ["b", "c"]}, "waits for w1, b, …"),
        ({"state": pb.WORKER_STATE_SILENT}, "silent"),
        ({"activity": pb.WORKER_ACTIVITY_FINISHED}, "has finished all its steps"),
        ({"activity": pb.WORKER_ACTIVITY_UNSPECIFIED}, "ready"),
    ):
        worker = pb.WorkerStatus.FromString(status.workers[0].SerializeToString())
        worker.MergeFrom(pb.WorkerStatus(**change))
        worker.activity = change.get("activity", worker.activity)
        assert View(Status(pb.StatusResponse(workers=[worker]))).rows[0].activity == expected
    status.workers[0].ClearField("waits_for")
    assert "waits for a worker to join" in text_of(render(View(Status(status))))


def test_a_dead_worker_is_shown_as_dead(status: pb.StatusResponse) -> None:
    status.left.append(pb.WorkerStatus(name="w2", state=pb.WORKER_STATE_DIED, work="step 6", pushes=6, activity_s=65))
    status.left.append(pb.WorkerStatus(name="w3", state=pb.WORKER_STATE_LEFT))
    shown = text_of(render(View(Status(status))))
    assert "died at step 6 65 s" in " ".join(shown.split())
    assert "w3" not in shown
    assert [line.strip() for line in lines_of([(0.0, status), (1.0, status)]) if "died" in line] == [
        "worker w2 died at step 6"
    ]


def test_the_view_shows_brackets_in_names_literally(status: pb.StatusResponse) -> None:
    status.workers[0].name = "[red]w[/red]"
    status.waiting_for[0].reason, status.waiting_for[0].worker = "[bold]", ""
    assert "[red]w[/red]" in text_of(render(View(Status(status))))
    assert "[bold]" in text_of(render(View(Status(status))))


@pytest.mark.exhaustive
@pytest.mark.parametrize("height", [24, 60])
def test_the_view_of_many_workers_fills_the_terminal_and_begins_with_the_slowest(
    status: pb.StatusResponse, height: int
) -> None:
    late = status.workers.pop()
    status.workers.extend(
        pb.WorkerStatus(
            name=f"x{n}", shards=[1], state=pb.WORKER_STATE_READY, activity=pb.WORKER_ACTIVITY_WAITS, waits_for=["w1"]
        )
        for n in range(500)
    )
    status.workers.append(late)
    status.waiting_for.extend(pb.Wait(since_s=1.0, reason="r") for _ in range(500))
    console = Console(file=io.StringIO(), width=80, height=height, force_terminal=True, color_system=None)
    console.print(fit_to_terminal(console, View(Status(status))))
    shown = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert height - 3 <= len(shown) < height
    headings = next(number for number, line in enumerate(shown) if line.startswith("worker"))
    assert shown[headings + 1].startswith("w1 ")
    workers = sum(line.startswith(("w0", "w1", "x")) for line in shown)
    assert f"… and {502 - workers} more" in [line.strip() for line in shown]
    assert text_of(fit_to_terminal(Console(file=io.StringIO()), View(Status(status)))).count("waits for w1") == 501, (
        "a pipe gets them all"
    )


def test_a_pipe_gets_each_worker_on_one_line(
    status: pb.StatusResponse, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    status.workers.add(name="machine2-12345-aa95cb", state=pb.WORKER_STATE_SLOW, computing_s=1, receiving_s=3)
    print_status(Status(status), is_verbose=True)
    assert "25/0/75/0 %  slow: steps are faster without it" in capsys.readouterr().out


def test_an_empty_status_can_be_shown() -> None:
    assert "starting" in text_of(LiveView())
    assert "no worker is connected" in text_of(render(View(Status(pb.StatusResponse(state=pb.JOB_STATE_IDLE)))))


@pytest.mark.parametrize(
    ("numbers", "short"), [([], ""), ([4], "4"), ([0, 1, 2, 3], "0-3"), ([0, 2, 3, 7], "0, 2-3, 7")]
)
def test_consecutive_numbers_are_shown_as_ranges(numbers: list[int], short: str) -> None:
    assert ranges(numbers) == short


def test_on_a_narrow_terminal_a_long_wait_does_not_squeeze_the_numbers_out(status: pb.StatusResponse) -> None:
    for worker in status.workers:
        worker.state = pb.WORKER_STATE_FAILED
        worker.failure = "the data file of this shard is missing: copy it from another machine, or leave it out"
    lines = text_of(render(View(Status(status))), width=80).splitlines()
    first = next(line for line in lines if line.startswith("w1"))
    assert first.split()[:8] == ["w1", "0,", "2", "14", "failed:", "the", "data", "file"]
    assert max(map(len, lines)) <= 80
    assert "or leave it out" in " ".join(" ".join(lines).split())


def lines_of(updates: list[tuple[float, pb.StatusResponse]]) -> list[str]:
    plain = PlainLines()
    with redirect_stderr(io.StringIO()) as out:
        for second, status in updates:
            with patch("paramserver.client.progress.terminal.monotonic", return_value=second):
                plain.show(Update(Status(status), []))
    return out.getvalue().splitlines()


def progress(step: int, state: str = "train") -> pb.StatusResponse:
    return pb.StatusResponse(state=to_enum(pb.JobState, state), step=step, total_steps=1000, seconds=step / 1000)


def test_a_fast_run_prints_its_state_changes_and_not_every_tenth() -> None:
    lines = lines_of([(step / 1000, progress(step)) for step in range(1000)] + [(1.0, progress(1000, "done"))])
    assert [line.split()[:3] for line in lines] == [["train", "step", "0/1000"], ["done", "step", "1000/1000"]]


def test_a_run_of_minutes_prints_a_line_for_every_tenth() -> None:
    lines = lines_of([(step / 20, progress(step)) for step in range(1000)])
    assert [line.split()[2] for line in lines] == [f"{step}/1000" for step in range(0, 1000, 100)]


def test_a_stalled_run_says_so_and_names_the_worker_it_waits_for() -> None:
    stuck = progress(5)
    stuck.waiting_for.add(since_s=9.0, reason="shard 0 is awaited")
    lines = lines_of([(second, stuck) for second in range(25)])
    assert [line.strip() for line in lines if "awaited" in line] == ["shard 0 is awaited"] * 3
    assert len(lines) == 6


def test_a_job_without_workers_says_how_to_start_one() -> None:
    alone = progress(0, "statistics")
    alone.waiting_for.add(since_s=9.9, reason="the shard statistics of shard 0 waits")
    assert "paramserver work" not in text_of(render(View(Status(alone), "host:1")))
    alone.waiting_for[0].since_s = 10.0
    command = "no worker has joined yet; if you have not already, start one with: paramserver work --server host:1"
    assert command in text_of(render(View(Status(alone), "host:1")))
    assert "paramserver work" not in text_of(render(View(Status(alone))))
    two_servers = pb.StatusResponse(partitions=[{}, {"partition": 1, "address": "b:2"}])
    two_servers.MergeFrom(alone)
    assert f"{command},b:2" in text_of(render(View(Status(two_servers), "host:1")))
    lines = PlainLines(server="host:1")
    with redirect_stderr(io.StringIO()) as out:
        for _ in range(3):
            lines.show(Update(Status(alone), []))
    assert out.getvalue().count(command) == 1
    alone.left.add(name="w0")
    assert missing_workers(View(Status(alone), "host:1")).startswith("no worker is connected any more: find out why")
    alone.workers.add(name="w0", state=pb.WORKER_STATE_FAILED, failure="no such file")
    advice = missing_workers(View(Status(alone), "host:1"))
    assert advice.startswith("no worker takes shard 0")
    assert "w0 (failed: no such file); start one with: " in advice
    assert "work --server unix:/run/p" in missing_workers(View(Status(alone), "unix:/run/p"))
    assert f"work --server {own_host()}:1" in missing_workers(View(Status(alone), "0.0.0.0:1"))


def test_the_last_validation_and_the_best_are_shown(status: pb.StatusResponse) -> None:
    assert (summary(Status(status))["validation"], summary(Status(status))["best"]) == (None, None)
    for found, epoch, loss in ((status.validation, 5.0, 0.75), (status.best, 3.0, 0.5)):
        found.epoch, found.loss = epoch, loss
        found.metrics.add(name="accuracy", value=0.875)
    expected = "validation after epoch 5: loss 0.75, accuracy 0.875 (best: epoch 3)"
    assert expected in text_of(render(View(Status(status))))
    assert lines_of([(0.0, status)])[0].endswith(expected)
    assert summary(Status(status))["best"]["validation"] == {"loss": 0.5, "accuracy": 0.875}


def test_idle_workers_are_reported_with_the_setting_that_would_use_them() -> None:
    status = pb.StatusResponse(
        workers=[pb.WorkerStatus(state=state) for state in (*[pb.WORKER_STATE_READY] * 3, pb.WORKER_STATE_FAILED)]
    )
    assert not idle_workers(View(Status(status)))
    status.clock.extend([0, 0])
    assert "1 of 3 workers" in idle_workers(View(Status(status)))
    assert "shards=3" in idle_workers(View(Status(status)))
    assert summary(Status(status))["idle_workers"] == idle_workers(View(Status(status)))
    status.clock.append(0)
    assert not idle_workers(View(Status(status)))
    assert summary(Status(status))["idle_workers"] is None


def test_no_time_left_is_shown_for_an_optimizer_that_stops_by_itself(status: pb.StatusResponse) -> None:
    status.seconds = 3
    status.job_json = '{"optimizer": {"name": "lbfgs"}}'
    view = View().after(Status(pb.StatusResponse(job_id="j1", seconds=1, step=3))).after(Status(status))
    assert (view.speed, view.left_s) == (2, 0)


@pytest.mark.parametrize(
    ("job", "counted"),
    [("{}", "1 shard"), ('{"program": {"has_ranks": true}}', "1 rank"), ('{"program": {}}', "1 worker")],
)
def test_the_headline_counts_in_the_terms_of_the_job_and_says_that_it_is_paused(job: str, counted: str) -> None:
    status = pb.StatusResponse(
        job_id="j", job_json=job, clock=[0], state=pb.JOB_STATE_STOPPED, cause=pb.CAUSE_ABANDONED
    )
    assert f" · {counted} · job j · paused" in text_of(render(View(Status(status))))


def test_the_details_of_a_healthy_job_need_verbose(
    status: pb.StatusResponse, capsys: pytest.CaptureFixture[str]
) -> None:
    status.rejected.clear()
    status.staleness.clear()
    late = {"superseded": 1, "fenced": 2}
    status.MergeFrom(
        pb.StatusResponse(key="admin", durability="snapshot", snapshot_age_s=1, rejected=late, staleness={0: 9})
    )
    status.workers[0].MergeFrom(pb.WorkerStatus(reasons=late, platform={"system": "openblas", "versions": "numpy 2"}))
    details = ["key admin", "openblas", "durability", "version 7", "B in", "refused"]
    print_status(Status(status), "host:1")
    default = capsys.readouterr().out
    print_status(Status(status), "host:1", is_verbose=True)
    verbose = capsys.readouterr().out
    assert [each for each in (*details, "staleness") if each in default] == []
    assert [each for each in details if each not in verbose] == []


@pytest.mark.parametrize("fields", [{}, {"snapshot_age_s": 99, "disk_error": "full"}], ids=["no state", "full disk"])
def test_a_job_that_is_not_saved_says_so_without_verbose(status: pb.StatusResponse, fields: dict[str, object]) -> None:
    status.MergeFrom(pb.StatusResponse(durability="not saved", **fields))
    assert "durability: not saved" in text_of(render(View(Status(status))))


@pytest.mark.parametrize(("reason", "setting"), [("stale", "max_delay"), ("superseded", "backup_workers")])
def test_a_worker_is_named_once_most_of_its_pushes_are_late(
    status: pb.StatusResponse, reason: str, setting: str
) -> None:
    status.workers[0].reasons[reason] = 16
    assert "too late" not in text_of(render(View(Status(status))))
    status.workers[0].reasons[reason] = 17
    assert f"w0: 17 of 33 pushes were too late to count; see {setting}" in text_of(render(View(Status(status))))


def test_a_job_that_goes_back_to_its_snapshot_gets_a_line() -> None:
    assert [line.split()[2] for line in lines_of([(0, progress(900)), (2, progress(400))])] == ["900/1000", "400/1000"]
