"""Lets small tables take the path of large ones."""

from __future__ import annotations

import pytest

from paramserver.system import mapped_files


def treat_all_as_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Map every file, and work in blocks of a few rows."""
    monkeypatch.setattr(mapped_files, "MIN_MAPPED_BYTES", 1)
    monkeypatch.setattr(mapped_files, "BLOCK_BYTES", 200)
