"""The output of jobs is bounded, has no duplicates, and outlasts a restart if the disk allows it."""

from __future__ import annotations

from pathlib import Path

from paramserver.server.storage.job_output import MAX_OUTPUT_BYTES, JobOutput, Outputs
from paramserver.v1 import paramserver_pb2 as pb


def report(output: JobOutput, number: int, data: bytes, worker: str = "w") -> None:
    piece = pb.Output(number=number, stream=pb.Output.STREAM_STDOUT, data=data)
    output.add_report(pb.ReportRequest(worker=worker, output=[piece]))


def read(output: JobOutput, after: int = 0) -> list[bytes]:
    pieces = [*output.read(after)]
    return [each.data for each in pieces] + read(output, pieces[-1].number) if pieces else []


def test_a_repeated_report_adds_nothing_even_after_a_crash_in_the_middle_of_a_line(tmp_path: Path) -> None:
    report(JobOutput(file := tmp_path / "output"), 1, b"\xff\n")
    with file.open("a") as torn:
        torn.write('\n[17, "ma')
    restarted = JobOutput(file)
    for number, data in ((1, b"\xff\n"), (2, b"next"), (2, b"next")):
        report(restarted, number, data)
    assert read(restarted) == read(JobOutput(file)) == [b"\xff\n", b"next"]


def test_without_a_disk_output_is_readable_and_numbers_increase_after_a_restart(tmp_path: Path) -> None:
    file = tmp_path / "missing/folder/output"
    report(before := JobOutput(file), 1, b"old")
    report(after := JobOutput(file), 2, b"new")
    assert (read(before), read(after, before.newest)) == ([b"old"], [b"new"])


def test_endless_output_fills_neither_memory_nor_disk_and_its_end_stays(tmp_path: Path) -> None:
    output = JobOutput(file := tmp_path / "output")
    for number in range(1, 200):
        report(output, number, b"x" * 100_000)
    report(output, 200, b"result")
    assert MAX_OUTPUT_BYTES / 2 < sum(map(len, read(output))) < MAX_OUTPUT_BYTES
    assert file.stat().st_size < 5 * MAX_OUTPUT_BYTES
    assert read(JobOutput(file))[-1] == b"result"


def test_each_worker_has_its_own_numbers_and_is_named_with_its_output() -> None:
    output = JobOutput(None)
    report(output, 7, b"first", "a")
    report(output, 1, b"second", "b")
    assert [(each.worker, each.data) for each in output.read(0)] == [("a", b"first"), ("b", b"second")]


def test_only_the_output_of_kept_jobs_stays(tmp_path: Path) -> None:
    outputs = Outputs(tmp_path)
    for before, name in ("-a", "ab", "bc"):
        outputs.keep_only({before, name})
        report(outputs.of(name), 1, name.encode())
        outputs.keep_curve(name, pb.TimelineResponse(steps=[1], losses=[0.5]))
    report(outputs.of("unknown"), 1, b"text")
    assert [read(outputs.of(name)) for name in ("a", "b", "c", "unknown")] == [[], [b"b"], [b"c"], []]
    assert sorted(file.suffix for file in (tmp_path / "output").iterdir()) == [".curve"] * 2 + [".jsonl"] * 2
