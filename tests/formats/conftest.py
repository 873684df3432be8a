from __future__ import annotations

from pathlib import Path

import pytest

from tests.formats.samples import write_project


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory, with the data and the code of the fixtures."""
    monkeypatch.chdir(tmp_path)
    write_project()
    return tmp_path
