"""Stores the models of a release, which every later version must read: python -m tests.formats.released_models

Each release has a folder in `released/`, with its own data and code. Never change it once the release is published.
"""

from __future__ import annotations

import json
import os
import runpy
import shutil
import sys
import tempfile
from contextlib import chdir
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

import paramserver as ps
from paramserver.models.files.saved_files import PICKLE_SUFFIX
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.formats import samples
from tests.formats.fixtures import EXPECTED_FILE, kept_files, without_machine

RELEASED = Path(__file__).with_name("released")

_CODE = {
    "line.py": """import numpy as np


class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1])}

    def loss_and_grad(self, params, batch):
        error = batch.x @ params["w"] - batch.y
        return np.mean(error**2) / 2, {"w": batch.x.T @ error / len(error)}

    def predict(self, params, batch):
        return batch.x @ params["w"]
""",
    "net.py": """from torch import nn


def network():
    return nn.Sequential(nn.Linear(5, 3), nn.Tanh(), nn.Linear(3, 2))
""",
}

_YES_OR_NO = {"label": "bought", "missing": "mean"}
_NUMBER = {"label": "shop", "ignore": ["bought"], "missing": "mean"}
_CLICKS = _YES_OR_NO | {"hash": ["city", "shop"]}
#: The settings of each model. Its folder is named after the part that follows any colon.
_SETTINGS: dict[str, dict[str, Any]] = {
    "linear_regression": _NUMBER,
    "logistic_regression": _YES_OR_NO,
    "softmax_regression": _NUMBER | {"label": "city"},
    "mlp": _YES_OR_NO | {"hidden": [4]},
    "sparse_logistic_regression": _CLICKS,
    "factorization_machine": _CLICKS,
    "matrix_factorization": {"label": "age", "features": ["city", "shop"]},
    "line.py:Line": _NUMBER | {"standardize": True},
    "net.py:network": _YES_OR_NO | {"standardize": True},
}


def outputs(model: ps.TrainedModel) -> dict[str, Any]:
    """Return what a model predicts for `new.csv` in the current directory."""
    predicted = np.asarray(model.predict("new.csv"))
    if predicted.dtype.kind == "f":
        return {"numbers": predicted.tolist()}
    return {"numbers": np.asarray(model.predict_proba("new.csv")).tolist(), "labels": predicted.tolist()}


def load(name: str) -> ps.TrainedModel:
    """Load a stored model, with the code in the current directory."""
    if name == "network":
        return ps.load(name, model=runpy.run_path("net.py")["network"]())
    return ps.load(name, base=".")


def _write_models() -> dict[str, Any]:
    samples.write_project()
    for name, code in _CODE.items():
        Path(name).write_text(code, encoding="utf-8")
    expected = {}
    for use, settings in _SETTINGS.items():
        name = use.rpartition(":")[2].lower()
        model = use
        if name == "network":
            model = runpy.run_path("net.py")[name]()
            settings = settings | {"loss": import_module("torch.nn").CrossEntropyLoss()}
        result = ps.train(model, "table.csv", workers=0, run=False, progress=False, **settings)
        result.save(name)
        expected[name] = outputs(result.model)
    # The command line saves a model only as a part of its run. `released_states` covers its snapshots.
    expected["finished_run"] = outputs(samples.train(Path("finished_run")).model)
    shutil.rmtree("finished_run/state")
    return expected


def main() -> None:
    folder = RELEASED / ps.__version__
    if folder.exists():
        sys.exit(f"{folder} exists. Delete it only if this version has never been published.")
    os.environ[KEY_VARIABLE] = new_key()
    with tempfile.TemporaryDirectory() as temporary, chdir(temporary), samples.anonymous():
        expected = _write_models()
        files = [*map(Path, ("new.csv", *_CODE)), *(file for name in expected for file in kept_files(Path(name)))]
        # A pickle works only with the Python and the libraries that wrote it.
        contents = {
            file: without_machine(file.name, file.read_bytes(), Path.cwd())
            for file in files
            if file.suffix != PICKLE_SUFFIX
        }
    for file, data in contents.items():
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_bytes(data)
    (folder / EXPECTED_FILE).write_text(json.dumps(expected, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
