"""The copies of the schema are current."""

from __future__ import annotations

import pytest

from docs.generate import COMMAND, generated_files


@pytest.mark.ci
def test_the_generated_files_are_current() -> None:
    outdated = [path.name for path, text in generated_files().items() if path.read_text(encoding="utf-8") != text]
    assert not outdated, f"run `{COMMAND}`"
