"""Captures the arguments of a script's first call to `train`, for workers on other machines.

A job names code and never contains any, so it names the script, as in `train.py:train(model)`. Every machine has a copy
of the script's folder, as with `torchrun`. A worker runs the script in a process of its own, just as the user ran it.
In that process, the first call to `train` writes its arguments to a file instead of training, and ends the process.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from paramserver.data.user import session_objects
from paramserver.data.user.access import restriction
from paramserver.data.user.imported_files import sources_of
from paramserver.data.user.user_code import forget_edited, load_written
from paramserver.wire import parent_death
from paramserver.wire.errors import ModelError

#: The file that explains why a script did not reach `train`.
REASON = "reason.txt"

_NAME = re.compile(r"(?P<program>.+):train\((model|data|validation|test)\)")

#: The folder to write the arguments of `train` to; None unless this process runs a script only to capture them.
target: Path | None = None


def name_of(program: str, part: str) -> str:
    """Return the name of an argument that a script passes to `train`: its `model`, `data`, `validation` or `test`."""
    return f"{program}:train({part})"


def program_of(name: str) -> str:
    """Return the script in such a name: a file, or a module that `python -m` starts. Empty for any other name."""
    match = _NAME.fullmatch(name)
    return "" if match is None else match["program"]


def is_for_worker() -> bool:
    """Return whether this process runs a script only for the arguments of `train`."""
    return target is not None


def give(objects: Mapping[str, Any]) -> NoReturn:
    """Write the arguments of `train`, keyed by part (see `name_of`), and end this process."""
    assert target is not None
    session_objects.write_with_modules(target, "given", dict(objects))
    sys.stdout.flush()
    # Skip the script's `except` and `finally` blocks: code after the training is not meant for workers, and it might
    # delete a temporary folder that holds the data.
    os._exit(0)


def given_by(program: str, arguments: list[str], seed: int | None, base: Path | None) -> dict[str, Any]:
    """Run a script, and return the arguments that it passes to `train`, keyed by part.

    Args:
        program: see `program_of`.
        arguments: the script's command-line arguments.
        seed: the seed for PyTorch's random numbers.
        base: the script's working directory. Every machine has a copy of it.

    Raises:
        ModelError: if the script may not run here, or does not call `train`.
    """
    folder = (base or Path.cwd()).resolve()
    _check_may_run(program, folder)
    with tempfile.TemporaryDirectory(prefix="paramserver-") as name:
        order = {
            "program": program,
            "arguments": arguments,
            "seed": seed,
            "folder": str(folder),
            "target": name,
            "is_restricted": restriction() is not None,
        }
        command = [sys.executable, "-P", parent_death.__file__, str(os.getpid()), "paramserver.data.user.run_script"]
        # The script gets its own session, so that Ctrl-C reaches only the worker.
        done = subprocess.run(command, input=json.dumps(order).encode(), start_new_session=True, check=False)
        written, reason = [*Path(name).glob(f"*{session_objects.SUFFIX}")], Path(name, REASON)
        if done.returncode == 0 and written:
            forget_edited(program, folder)
            found: dict[str, Any] = load_written(program, written[0], ModelError)
            return found
        why = reason.read_text(encoding="utf-8") if reason.exists() else f"its exit status is {done.returncode}"
    raise ModelError(
        f"{program} ended on this worker before it called train(): {why}. Its arguments were: "
        f"{' '.join(arguments) or 'none'}"
    )


def _check_may_run(program: str, folder: Path) -> None:
    is_file = program.endswith(".py")
    if (access := restriction()) is not None:
        if is_file:
            access.check_code_file(folder / program, ModelError)
        else:
            access.check_module(program, ModelError)
    sources = sources_of(program, folder).values()
    if not sources:
        what = "file" if is_file else "module"
        raise ModelError(
            f"{program}: no such {what} in {folder}. Every machine needs a copy of the folder in which you start the "
            "script, and its workers start in that copy"
        )
    if access is not None and not any(b"paramserver" in source.file.read_bytes() for source in sources):
        raise ModelError(f"{program} does not use paramserver, so it was not run")
