"""What makes a loop the same run in another process, or after another start; see `wire.job.identity`."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch

from paramserver.models.loading.import_path import is_installed
from paramserver.models.loading.imported_files import sources_of
from paramserver.torch.loop.data.digests import exact
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.seeds import is_seeded
from paramserver.torch.loop.state.digest import digest
from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.job.identity import DIGEST_PREFIX, FILE_PREFIX, WRITTEN
from paramserver.worker.supervision.startup.sitecustomize import version_of

#: Names in `Loop.origin` that are known only inside the loop.
DATA = "the data"
EPOCHS = "the number of epochs"

_PLAIN_TYPES = bool | int | float | str


def hashed(value: object) -> str:
    """Return a hash for use in an identity. Its prefix keeps it out of messages."""
    return DIGEST_PREFIX + digest(value).hex()[:16]


def hashed_data(fingerprint: dict[str, Any]) -> str:
    """Return a hash of a fingerprint of the data."""
    return hashed([*map(exact, fingerprint.values())])


def of_script() -> dict[str, str]:
    """Return the arguments, and the versions of the project's modules and text files that the script uses."""
    if (script := process.script_file()) is None or not script.is_file():
        return {}
    files = {each.file for each in sources_of(script.name, script.parent).values()}
    files.update(Path(name) for name in _settings() if process.opened[name])
    # Use `vars`, because `getattr` would load the lazy modules of some libraries.
    names = (vars(each).get("__file__") for each in [*sys.modules.values()] if isinstance(each, type(sys)))
    files.update(Path(name) for name in names if isinstance(name, str) and "site-packages" not in name)
    identity = {"the command line": hashed(process.arguments())}
    for file, name in _in_project(files).items():
        with suppress(OSError):
            identity[name] = DIGEST_PREFIX + (process.opened.get(str(file)) or version_of(file))
    return identity


@cache
def _settings() -> frozenset[str]:
    """Return the modules and text files that the script has read before its first `join`. All processes must agree."""
    return frozenset(name for name, version in [*process.opened.items()] if version and name not in process.rewritable)


def other_files() -> dict[str, str]:
    """Return the versions of all other files that it has read, for `Loop.origin`. They may be the run's own results."""
    names = _in_project(map(Path, {*process.opened} - _settings()))
    return {name: DIGEST_PREFIX + process.opened[str(file)] for file, name in names.items()} | written_files()


def written_files() -> dict[str, str]:
    """Return the project's files that this run has written, for `Loop.origin`."""
    files = [Path(name) for name, version in [*process.opened.items()] if not version]
    # `torch.save` and other native code write files without telling Python.
    for name in {*process.opened} - _settings():
        with suppress(OSError):
            if Path(name).stat().st_mtime > process.rewritable.get(name, process.STARTED_AT):
                files.append(Path(name))
    return dict.fromkeys(_in_project(files).values(), WRITTEN)


def _in_project(files: Iterable[Path]) -> dict[Path, str]:
    """Return the files that belong to the project, each with its name in an identity."""
    script = process.script_file() or process.STARTED_IN / "notebook"
    names = {}
    for file in files:
        # Use relative paths, because the project folder differs between machines.
        folder = next((each for each in (process.STARTED_IN, script.parent) if file.is_relative_to(each)), None)
        name = "" if folder is None else file.relative_to(folder).as_posix()
        # Libraries keep their own files in hidden folders.
        if not name or (re.search(r"(^|/)\.[^/]*/", name) and file != script):
            name = process.named.get(str(file), "")
        if name and not is_installed(file):
            names[file] = FILE_PREFIX + name
    return names


def of_objects(objects: Objects) -> dict[str, str]:
    """Return the structure of the modules and the settings of the optimizers. Weights that train do not count."""
    shapes = [(name, str(p.dtype), tuple(p.shape)) for name, p in objects.trained.items()]
    count = sum(p.numel() for p in objects.trained.values())
    identity = {
        "the model": f"{count:,} parameters ({digest(shapes).hex()[:8]})",
        "a layer of the model": hashed([re.sub("0x[0-9a-fA-F]+", "", repr(each)) for each in objects.modules.values()]),
        "a frozen parameter (are its first values random?)": hashed(objects.frozen_digest),
        "the list of objects": ", ".join(type(each).__name__ for each in objects.all.values()),
    }
    for number, argument in enumerate(objects.all.values()):
        owner = f"{type(argument).__name__} (argument {number + 1} of join)"
        for group_index, group in enumerate(getattr(argument, "param_groups", ())):
            where = f"group {group_index} of {owner}" if group_index else owner
            identity |= {f"{key} of {where}": _describe_value(value) for key, value in group.items() if key != "params"}
        if isinstance(argument, torch.optim.lr_scheduler.LRScheduler):
            identity[f"a setting of {owner}"] = hashed(argument.state_dict())
    return identity


def origin_of(objects: Objects) -> dict[str, str]:
    """Return the seed and the first plain values of the other objects. Processes get those of the main process."""
    origin = {"the seed": str(torch.initial_seed()) if is_seeded() else "random"}
    for name, argument in objects.others.items():
        if name in objects.optimizers:
            continue
        state = argument.state_dict()
        if isinstance(state, dict):
            plain = {key: value for key, value in state.items() if isinstance(value, _PLAIN_TYPES)}
            origin |= {f"the first {key} of {name}": _describe_value(value) for key, value in plain.items()}
    return origin


def _describe_value(value: object) -> str:
    is_plain = isinstance(value, _PLAIN_TYPES | None) or (
        isinstance(value, tuple) and all(isinstance(v, _PLAIN_TYPES) for v in value)
    )
    return str(value) if is_plain and len(str(value)) < 80 else hashed(value)
