"""The models of every release still load and predict the same. If one fails, change the code, never the files."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.models.built_in import BUILT_IN
from tests.formats.fixtures import EXPECTED_FILE
from tests.formats.released_models import RELEASED, load, outputs

EXPECTED = {file.parent.name: json.loads(file.read_bytes()) for file in sorted(RELEASED.glob(f"*/{EXPECTED_FILE}"))}


def test_the_first_release_and_this_one_have_stored_models() -> None:
    assert {"0.1.0", ps.__version__} <= EXPECTED.keys(), "run `python -m tests.formats.released_models`"
    assert BUILT_IN.keys() <= EXPECTED[ps.__version__].keys()


@pytest.mark.parametrize(("release", "name"), [(release, name) for release in EXPECTED for name in EXPECTED[release]])
def test_a_released_model_predicts_the_same(
    release: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if name == "network":
        pytest.importorskip("torch", reason="needs PyTorch")
    monkeypatch.chdir(shutil.copytree(RELEASED / release, tmp_path / "project"))
    predicted = outputs(load(name))
    expected = EXPECTED[release][name]
    assert predicted.get("labels") == expected.get("labels")
    # Processors round differently.
    np.testing.assert_allclose(predicted["numbers"], expected["numbers"], rtol=1e-4, atol=1e-6)
