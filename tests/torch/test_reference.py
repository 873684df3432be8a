"""The examples in the reference of `paramserver.torch` and `paramserver.jax` run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.reference import check_examples, needs_framework, public_names


@pytest.mark.parametrize("name", [name for name in public_names() if needs_framework(name)])
def test_the_examples_of_a_public_name_run(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip(name.split(".")[1], reason="needs PyTorch and JAX: make test-all")
    monkeypatch.chdir(tmp_path)
    check_examples(name)
