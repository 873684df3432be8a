"""Finds the name of the running script, and how other machines run it up to its call of `train`."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from paramserver.data.user import session_objects
from paramserver.data.user.access import is_installed
from paramserver.wire.errors import ModelError
from paramserver.worker.models.frameworks.script_model import checksums

#: How many times this program has called `train`.
_calls = 0


def count_call() -> None:
    """Note that this program calls `train`."""
    global _calls
    _calls += 1


def program_for_others(objects: Mapping[str, Any], base: Path) -> tuple[str, dict[str, Any]]:
    """Return the running script, see `script.program_of`, and the options with which workers get the same objects.

    Args:
        objects: what the script gives to `train`, by part.
        base: the folder that the workers have a copy of.

    Raises:
        ModelError: if the workers cannot run the script, or the objects cannot be sent to another process.
    """
    main = sys.modules["__main__"]
    file, spec = getattr(main, "__file__", None), getattr(main, "__spec__", None)
    if file is None:
        raise ModelError(
            "the workers of a server run the script that calls train(), but this is an interactive session: save the "
            f"code in a file in {base}, such as train.py, and start that, or train on this machine with workers=2"
        )
    path = Path(file).resolve()
    if path.suffix != ".py" or not path.is_relative_to(base) or is_installed(path):
        raise ModelError(
            f"the workers of a server run the script that calls train(), but {path} is not a Python file in {base}: "
            "start your script in the folder of which the workers have a copy"
        )
    if _calls > 1:
        raise ModelError(
            f"the workers of a server run {path.name} only up to its first call of train(), and this is call {_calls}: "
            "move it to a script of its own, or let an argument of the command line choose what to train"
        )
    # Fail early if a worker would be unable to load the objects.
    session_objects.pickled(dict(objects))
    torch = sys.modules.get("torch")
    options = {
        "arguments": sys.argv[1:],
        "seed": None if torch is None else torch.initial_seed(),
        "checksums": checksums(objects),
    }
    return str(path.relative_to(base)) if spec is None else spec.name, options
