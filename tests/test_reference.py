"""The reference of the Python API is complete, and its examples run."""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.site.pages import PUBLIC_NAME, REFERENCE
from tests.support.reference import check_examples, needs_framework, public_names


def test_the_reference_lists_every_public_name_once() -> None:
    listed = PUBLIC_NAME.findall(REFERENCE.read_text(encoding="utf-8"))
    assert sorted(name for name, _stability in listed) == sorted(public_names())


@pytest.mark.parametrize("name", [name for name in public_names() if not needs_framework(name)])
def test_the_examples_of_a_public_name_run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    check_examples(name)
