"""The build hook that makes `server/`, `worker/` and `client/` subpackages of an editable install.

A wheel gets a copy of these folders. An editable install gets links in `src/paramserver/`, which Git ignores. Python,
mypy and editors all follow them.
"""

import os
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SUBPACKAGES = ("server", "worker", "client")


class LinkSubpackages(BuildHookInterface):
    def initialize(self, version: str, _build_data: dict[str, Any]) -> None:
        if version != "editable":
            return
        for name in SUBPACKAGES:
            link, folder = Path(self.root, "src/paramserver", name), Path(self.root, name)
            if link.exists() and link.samefile(folder):
                continue
            if os.path.lexists(link):
                _remove(link)
            _link(link, folder)


def _remove(link: Path) -> None:
    """Remove a link that leads elsewhere, as after the clone was moved. A real folder may hold somebody's work."""
    try:
        link.unlink()
    except OSError:
        raise RuntimeError(
            f"{link} must be a link to the top-level folder {link.name}, but is a folder itself, perhaps from a copy "
            "of the clone: delete it, and install again"
        ) from None


def _link(link: Path, folder: Path) -> None:
    if sys.platform == "win32":
        # A symbolic link needs a privilege there, and a junction does not.
        import _winapi

        _winapi.CreateJunction(str(folder), str(link))
    else:
        link.symlink_to(os.path.relpath(folder, link.parent))
