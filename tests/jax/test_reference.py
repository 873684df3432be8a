"""The examples in the reference of `paramserver.jax` run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.reference import check_examples, public_names


@pytest.mark.parametrize("name", [name for name in public_names() if name.startswith("paramserver.jax.")])
def test_the_examples_of_a_public_name_run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("jax", reason="needs JAX: make test-all")
    monkeypatch.chdir(tmp_path)
    check_examples(name)
