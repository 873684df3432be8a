"""The text of `paramserver --version`."""

from __future__ import annotations

import hashlib
import os
import subprocess
from contextlib import suppress
from importlib.metadata import distribution
from pathlib import Path

_PACKAGE = Path(__file__).parents[1]


def describe_version() -> str:
    """Return the version, the commit if it is known, and a hash of the code.

    The hash also tells edited clones apart, and builds without Git, such as the Docker image.
    """
    installed = distribution("paramserver")
    # A wheel contains a COMMIT file, written by hatch_build.py. For an editable install, ask Git instead.
    file = next((each for each in installed.files or () if each.name == "COMMIT"), None)
    commit = file.read_text(encoding="ascii") if file else _commit_of_clone(_PACKAGE.parents[1])
    commit_text = f"commit {commit[:10]}, " if commit else ""
    return f"paramserver {installed.version} ({commit_text}code {_code_hash()[:10]})"


def _commit_of_clone(root: Path) -> str:
    if (root / ".git").exists() and (root / "hatch_build.py").exists():
        with suppress(OSError, subprocess.CalledProcessError):
            return subprocess.check_output(
                ["git", "rev-parse", "HEAD"], cwd=root, encoding="ascii", stderr=subprocess.DEVNULL
            )
    return ""


def _code_hash() -> str:
    paths = (Path(folder, name) for folder, _, names in os.walk(_PACKAGE, followlinks=True) for name in names)
    digest = hashlib.sha256()
    for name in sorted(path.relative_to(_PACKAGE).as_posix() for path in paths if path.suffix == ".py"):
        digest.update(name.encode() + b"\0" + (_PACKAGE / name).read_bytes())
    return digest.hexdigest()
