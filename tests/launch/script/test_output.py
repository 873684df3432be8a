"""The user sees the output of only one of several processes."""

from __future__ import annotations

import pytest

from paramserver.launch.script.notes import Note
from paramserver.launch.script.output import STDERR, STDOUT, Output


@pytest.fixture
def seen() -> bytearray:
    return bytearray()


@pytest.fixture
def output(seen: bytearray) -> Output:
    found = Output(lambda _stream, data: seen.extend(data))
    for number in range(3):
        found.started(number)
    return found


def write_all(output: Output, text: str) -> None:
    for number in range(3):
        output.take(number, STDOUT, f"{text} {number}\n".encode())


def test_no_line_is_lost_or_repeated_if_another_process_joins_first(output: Output, seen: bytearray) -> None:
    output.take(0, STDOUT, b"loading\n")
    output.take(1, STDOUT, b"loading\nloaded\n")
    output.note(1, Note("joined", is_main=True))
    output.take(0, STDOUT, b"loaded\n")
    output.note(0, Note("joined"))
    write_all(output, "epoch")
    assert seen == b"loading\nloaded\nepoch 1\n"


def test_the_output_follows_the_main_process(output: Output, seen: bytearray) -> None:
    output.note(0, Note("joined", is_main=True))
    output.killed(0)
    output.started(0)
    write_all(output, "oldest")
    output.note(2, Note("role", is_main=True))
    write_all(output, "main")
    assert seen == b"oldest 1\nmain 2\n"


def test_a_process_that_finds_the_run_finished_is_not_shown(output: Output, seen: bytearray) -> None:
    output.note(0, Note("joined", is_main=True))
    output.note(0, Note("left"))
    output.note(1, Note("joined", is_main=True))
    write_all(output, "result")
    assert seen == b"result 0\n"


def test_an_error_is_shown_unless_the_user_has_seen_it(output: Output) -> None:
    for number, error in enumerate(["KeyError", "KeyError", "OSError"]):
        output.take(number, STDERR, f"a warning\nTraceback (most recent call last):\n{error}\n".encode())
    assert [output.unseen_error(number) for number in range(3)] == [
        "",
        "",
        "Traceback (most recent call last):\nOSError",
    ]
