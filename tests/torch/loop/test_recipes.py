"""Ordinary loops give the model and the counts of a plain loop: alone, on two processes, and with a kill."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from tests.support.scripts.held_steps import release_step, waiting_at
from tests.support.scripts.runner import Scripts

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from tests.torch.loop import recipes  # noqa: E402

RECIPES = "zero_grad", "teacher", "accuracy", "hidden state", "sum", "added parameters", "unowned gradients"


@pytest.mark.parametrize("way", ["alone", "two processes", "a kill"])
@pytest.mark.parametrize("name", RECIPES)
@pytest.mark.ci
def test_a_recipe_equals_its_plain_loop(scripts: Scripts, name: str, way: str) -> None:
    file, settings = Path(recipes.__file__), {"RECIPE": name, "INSTRUMENTED": "yes", "SHARDS": "2"}
    if way == "alone":
        ended = [scripts.script(file, RECIPE=name, SHARDS="")]
    else:
        control, is_killed = scripts.server(), way == "a kill"
        first = scripts.script(file, control.address, WAIT_AT="0", DIE_AT="13" * is_killed, **settings)
        waiting_at(scripts, 0)
        second = scripts.script(file, control.address, WAIT_AT="14" * is_killed, **settings)
        release_step(scripts, control, 0, workers=2)
        if is_killed:
            assert first.wait() == -signal.SIGKILL
            waiting_at(scripts, 14)
            first = scripts.script(file, control.address, **settings)
            release_step(scripts, control, 14, workers=2)
        ended = [first, second]
    correct = recipes.plain(reference := recipes.Recipe(name))
    expected = torch.cat([each.flatten().double() for each in reference.model.state_dict().values()])
    for each in ended:
        assert each.result() == ended[0].result()
        weights = torch.load(scripts.folder / f"weights-{each.process.pid}.pt")
        torch.testing.assert_close(weights, expected, rtol=0, atol=0 if way == "alone" else 1e-6)
        assert each.lines("correct") == [str(correct)]
        assert each.lines("computes").count("20") == (way != "alone")
        assert not re.search(r"differe?[ds]|not the same|line \d+:|does not include", each.output)
