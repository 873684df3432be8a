"""Runs a command in the test's own process."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from paramserver.cli import main
from paramserver.worker.options import WorkerOptions


def run_cli(*arguments: str) -> int:
    with pytest.raises(SystemExit) as caught:
        main(arguments)
    return int(caught.value.code or 0)


def job_process_options(*arguments: str) -> WorkerOptions:
    """Return the options that `paramserver work` makes of its arguments, as its job process receives them."""
    with patch("paramserver.worker.command._run_worker") as run_worker, patch("paramserver.worker.command.exit_now"):
        assert run_cli("work", *arguments) == 0
    return WorkerOptions.from_json(run_worker.call_args.args[0].to_json())
