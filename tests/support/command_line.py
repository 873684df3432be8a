"""Runs a command in the test's own process."""

from __future__ import annotations

import pytest

from paramserver.cli import main


def run_cli(*arguments: str) -> int:
    with pytest.raises(SystemExit) as caught:
        main(arguments)
    return int(caught.value.code or 0)
