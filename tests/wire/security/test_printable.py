"""Control characters in untrusted text are escaped on terminals and in logs."""

from __future__ import annotations

import subprocess
import sys

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.security.printable import make_printable, printable

#: Clears the screen, and writes what looks like a record of a log.
HOSTILE = "w\x1b[2J\n2026-01-01 00:00:00,000 ERROR paramserver.server.app renew the key"


def test_control_characters_are_written_as_escapes() -> None:
    assert printable("a\x1b[2J\r\n\x9b\u2028\u202eb") == r"a\x1b[2J\r\n\x9b\u2028\u202eb"
    assert printable("θ = 0,5 — ✓ 👩‍💻") == "θ = 0,5 — ✓ 👩‍💻"
    assert printable("one\ntwo\x1b", keep_lines=True) == "one\ntwo\\x1b"


def test_every_text_of_a_status_becomes_printable() -> None:
    status = pb.StatusResponse(
        job_id=HOSTILE,
        state=pb.JOB_STATE_STOPPED,
        reason=HOSTILE,
        workers=[pb.WorkerStatus(name="w", host=HOSTILE, reasons={HOSTILE: 1}, shards=[1])],
        waiting_for=[pb.Wait(reason=HOSTILE)],
        stats=pb.DatasetStats(notes=["fine", HOSTILE], categories=[pb.Categories(values=[HOSTILE])]),
        table_rows={HOSTILE: 7},
        clock=[1, 2],
        submitted_by=HOSTILE,
    )
    make_printable(status)
    harmless = printable(HOSTILE)
    assert str(status).count(harmless.replace("\\", "\\\\")) == 9
    assert (status.table_rows[harmless], list(status.stats.notes)) == (7, ["fine", harmless])


def test_the_error_of_a_model_keeps_its_lines() -> None:
    status = pb.StatusResponse(state=pb.JOB_STATE_FAILED, reason="shapes differ:\n(2,)\x1b")
    make_printable(status)
    assert status.reason == "shapes differ:\n(2,)\\x1b"


def test_untrusted_text_cannot_forge_a_log_line() -> None:
    program = (
        "import logging, sys; from paramserver.wire.logs import log_to_stderr; log_to_stderr()\n"
        "logging.info('job %s', sys.argv[1])\n"
        "try: raise ValueError(sys.argv[1])\nexcept ValueError: logging.exception('failed')"
    )
    done = subprocess.run([sys.executable, "-c", program, HOSTILE], capture_output=True, text=True, check=True)
    lines = done.stderr.splitlines()
    assert [line for line in lines if "\x1b" in line or line.startswith("2026-01-01 00:00:00,000")] == []
    assert sum(not line.startswith("  ") for line in lines) == 2
