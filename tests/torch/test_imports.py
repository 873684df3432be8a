"""`paramserver.torch` offers two ways to train, and loads only the one that is used."""

from __future__ import annotations

import subprocess
import sys

import pytest

import paramserver.torch


def test_an_unknown_name_is_an_attribute_error_that_names_the_two_ways() -> None:
    with pytest.raises(AttributeError, match=r"paramserver\.torch\.connect\(model.*paramserver\.train\(module"):
        paramserver.torch.train  # noqa: B018


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "other"), [("join", "torch.model"), ("Model", "torch.loop.run"), ("connect", "torch.loop.run")]
)
def test_one_way_loads_neither_the_other_nor_the_code_of_train(name: str, other: str) -> None:
    pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    code = f"import sys; from paramserver.torch import {name}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout.decode().split()
    assert not {f"paramserver.{other}", "paramserver.training"}.intersection(loaded)
