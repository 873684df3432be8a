"""Decides whether two calls of `paramserver.torch.train` are the same training, of which the later one continues."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path
from typing import Any

from paramserver.system.new_files import write_text
from paramserver.torch.loop.batches import Batches
from paramserver.torch.loop.digest import digest
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.one_call.loaders import examples_in
from paramserver.torch.one_call.recipe import Recipe
from paramserver.torch.replica import script
from paramserver.training.directory.files import STATE
from paramserver.training.settings.digests import examples_digest, object_digest
from paramserver.wire.errors import RequestError

#: In a run directory: what identifies the training, and the trained model.
RECIPE, MODEL = "recipe.json", "model"

#: Numbers the calls with a server, so that a later one does not get the result of an earlier one.
_calls = count(1)


def name_on_server(recipe: Recipe) -> str:
    """Return the name of the run, which is the same on every machine that runs the same script."""
    known = script.identity()
    # The text of a script stands for its objects, whose digests depend on the versions of Python and the libraries.
    compared = _settings(recipe) | (_objects(recipe) if known["script"] == "none" else {})
    parts = known | {"call of train": next(_calls), "settings": digest(compared).hex()[:8]}
    return ", ".join(f"{key} {value}" for key, value in parts.items())


def claim(folder: Path, recipe: Recipe) -> None:
    """Make a directory that of a training, unless it is already.

    Raises:
        RequestError: if it has the progress of another training, or other files.
    """
    own, file = _settings(recipe) | _objects(recipe), folder / RECIPE
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not file.exists() and (others := sorted(each.name for each in folder.iterdir())):
            raise RequestError(f"{folder} has other files, such as {others[0]}; choose an empty or a new directory")
        if any((folder / STATE).rglob("*.state")):
            before = json.loads(file.read_text(encoding="utf-8"))
            if differing := [key for key in own | before if own.get(key) != before.get(key)]:
                raise RequestError(
                    f"{folder} has the run of another training, with a difference in {', '.join(differing)}. To "
                    "continue that run, use its settings again. To start a new one, give it another directory"
                )
        write_text(file, json.dumps(own, indent=2) + "\n")
    except (OSError, ValueError) as error:
        raise RequestError(f"{folder} cannot be used as a run directory: {error}") from None


def _settings(recipe: Recipe) -> dict[str, Any]:
    groups = [
        (type(each).__name__, [group | {"params": len(group["params"])} for group in each.param_groups])
        for each in recipe.optimizers
    ]
    schedulers = [(type(each.scheduler).__name__, each.scheduler.state_dict(), *each[1:]) for each in recipe.schedulers]
    options = {key: repr(value) for key, value in recipe.join_options.items() if key != "save_every_s"}
    return options | {
        "the optimizer": digest(groups).hex()[:12],
        "the scheduler": digest(schedulers).hex()[:12],
        # Whole epochs can be added later.
        "steps": recipe.length.steps if recipe.length.rest else None,
        "the steps of an epoch": recipe.length.per_epoch,
        "watch": [*recipe.watch],
        **{key: getattr(recipe, key) for key in ("shards", "seed", "clip_norm", "early_stopping")},
    }


def _objects(recipe: Recipe) -> dict[str, Any]:
    functions = [getattr(each.scheduler, "lr_lambdas", None) for each in recipe.schedulers]
    objects = {"the module": recipe.module, "the loss, amp or metrics": recipe.objective, "the schedule": functions}
    for name in recipe.loaders.keys() - {"test"}:
        loader = recipe.loaders[name]
        with seeded(0):
            objects[f"the {name} data"] = examples_digest(examples_in(loader)), Batches(loader, 1, 0).fingerprint()
    return {key: object_digest(objects[key]) for key in sorted(objects)}
