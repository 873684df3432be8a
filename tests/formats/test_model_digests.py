"""A run stores a digest of its model, which covers our wrapper too. Changing the wrapper must not lock the run."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.migrations import earlier_attributes

#: The attributes in the state formats 8, 12 and 16. Never edit them; list new ones in `ADDED_ATTRIBUTES`.
RELEASED = {
    "TorchModule": "_module _objective _device _frozen_parts _placed _steps _is_checked _denominator _lock "
    "_default_dtype",
    "Objective": "loss amp metrics _are_shapes_checked",
    "JaxFunction": "_loss _tree _takes_key _compiled _denominator _has_x64",
}


def oldest_state(wrapper):
    *_, lacking = earlier_attributes()
    state = wrapper.__getstate__()
    return {name: value for name, value in state.items() if (type(wrapper).__name__, name) not in lacking}


@pytest.mark.parametrize("kind", RELEASED)
def test_every_new_attribute_of_a_wrapper_is_listed(kind: str) -> None:
    if kind == "JaxFunction":
        pytest.importorskip("jax")
        from paramserver.jax.function import JaxFunction

        wrapper = JaxFunction(lambda *_: 0.0, {"w": np.zeros(1)})
    else:
        network = pytest.importorskip("torch").nn.Linear(1, 1)
        from paramserver.torch.model.module import TorchModule

        wrapper = TorchModule(network, None)
        wrapper = wrapper._objective if kind == "Objective" else wrapper
    assert oldest_state(wrapper).keys() == {*RELEASED[kind].split()}


def test_a_run_with_the_digest_of_an_earlier_release_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    from paramserver.torch.model.module import TorchModule

    data = torch.ones(8, 1), torch.ones(8, 1)

    def train(steps, bias=True):
        network = torch.nn.Linear(1, 1, bias=bias)
        return ps.train(network, data, loss=torch.nn.MSELoss(), steps=steps, run=tmp_path, workers=0, progress=False)

    with monkeypatch.context() as patch:
        today = TorchModule.__getstate__
        released = RELEASED["TorchModule"].split()
        patch.setattr(TorchModule, "__getstate__", lambda self: {name: today(self)[name] for name in released})
        train(2)
    job_id = json.loads((tmp_path / "origin.json").read_bytes())["job_id"]
    with pytest.raises(ps.RequestError, match="the model has changed"):
        train(4, bias=False)
    assert train(4).steps == 4
    assert json.loads((tmp_path / "origin.json").read_bytes())["job_id"] == job_id
