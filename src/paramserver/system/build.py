"""Tells builds of the package apart, since many commits have the same version number."""

from __future__ import annotations

import hashlib
import os
import subprocess
from contextlib import suppress
from functools import cache
from pathlib import Path

_PACKAGE = Path(__file__).parents[1]


@cache
def commit() -> str:
    """Return the first ten digits of the commit; empty for a build without Git, such as the Docker image."""
    return (_commit_of_clone(_PACKAGE.parents[1]) or _commit_of_wheel())[:10]


def _commit_of_wheel() -> str:
    # Import lazily, because it is slow and a clone does not need it.
    from importlib.metadata import PackageNotFoundError, distribution

    with suppress(PackageNotFoundError):
        # hatch_build.py writes this file.
        files = distribution("paramserver").files or ()
        return next((file.read_text(encoding="ascii") for file in files if file.name == "COMMIT"), "")
    return ""


def _commit_of_clone(root: Path) -> str:
    if (root / ".git").exists() and (root / "hatch_build.py").exists():
        with suppress(OSError, subprocess.CalledProcessError):
            return subprocess.check_output(
                ["git", "rev-parse", "HEAD"], cwd=root, encoding="ascii", stderr=subprocess.DEVNULL
            )
    return ""


@cache
def code_hash() -> str:
    """Return ten digits of a hash of the code, which also tells edited clones apart."""
    paths = (Path(folder, name) for folder, _, names in os.walk(_PACKAGE, followlinks=True) for name in names)
    digest = hashlib.sha256()
    for name in sorted(path.relative_to(_PACKAGE).as_posix() for path in paths if path.suffix == ".py"):
        digest.update(name.encode() + b"\0" + (_PACKAGE / name).read_bytes())
    return digest.hexdigest()[:10]
