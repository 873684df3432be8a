"""`paramserver.torch` offers two ways to train, and loads only the one that is used."""

from __future__ import annotations

import subprocess
import sys

import pytest

import paramserver.torch
from paramserver.wire.errors import RequestError


def test_an_unknown_name_is_an_attribute_error_that_names_the_two_ways() -> None:
    with pytest.raises(AttributeError, match=r"paramserver\.torch\.connect\(model.*paramserver\.train\(module"):
        paramserver.torch.train  # noqa: B018


def test_join_names_what_to_use_instead_however_it_is_imported() -> None:
    advice = r"paramserver\.torch\.connect.*DistributedDataParallel or torchft"
    with pytest.raises(RequestError, match=advice):
        paramserver.torch.join  # noqa: B018
    with pytest.raises(RequestError, match=advice):
        from paramserver.torch import join  # noqa: F401


@pytest.mark.long
@pytest.mark.parametrize(("name", "other"), [("Model", "torch.adapter"), ("connect", "models.loading.user_code")])
def test_one_way_loads_neither_the_other_nor_the_code_of_train(name: str, other: str) -> None:
    pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    code = f"import sys; from paramserver.torch import {name}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout.decode().split()
    assert not {f"paramserver.{other}", "paramserver.training"}.intersection(loaded)
