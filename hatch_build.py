"""The build hook: records the commit in an archive, and links the subpackages into an editable install.

A wheel gets a copy of `server/`, `worker/` and `client/`. An editable install gets links in `src/paramserver/`,
which Git ignores. Python, mypy and editors all follow them.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SUBPACKAGES = ("server", "worker", "client")


class BuildHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._files = ExitStack()
        if version == "editable":
            self._link_subpackages()
        elif commit := _commit_of_sources(Path(self.root)):
            file = Path(self._files.enter_context(TemporaryDirectory()), "COMMIT")
            file.write_text(commit, encoding="ascii")
            build_data["extra_metadata" if self.target_name == "wheel" else "force_include"][str(file)] = file.name

    def finalize(self, *_: Any) -> None:
        self._files.close()

    def _link_subpackages(self) -> None:
        for name in SUBPACKAGES:
            link, folder = Path(self.root, "src/paramserver", name), Path(self.root, name).absolute()
            _remove(link)
            try:
                _link(link, folder)
            except OSError:
                # Some file systems have no links. Python follows `__path__` instead, although mypy does not.
                link.mkdir(exist_ok=True)
                (link / "__init__.py").write_text(f"__path__ = [{str(folder)!r}]\n", encoding="utf-8")


def _commit_of_sources(root: Path) -> str:
    """Return the commit of a clone or an unpacked source archive, for `paramserver --version`; empty if unknown."""
    with suppress(OSError, subprocess.CalledProcessError):
        if (root / ".git").exists():
            return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True)
        return (root / "COMMIT").read_text(encoding="ascii")
    return ""


def _remove(link: Path) -> None:
    """Remove what an earlier install has made. A folder with other files may hold somebody's work, so it stays."""
    try:
        link.unlink(missing_ok=True)
    except OSError:
        if {path.name for path in link.iterdir()} - {"__init__.py", "__pycache__"}:
            raise RuntimeError(
                f"{link} must be a link to the top-level folder {link.name}, but it is a folder with files of its own. "
                "Perhaps the clone was copied without its links: delete that folder, and install again"
            ) from None
        shutil.rmtree(link)


def _link(link: Path, folder: Path) -> None:
    if sys.platform == "win32":
        # On Windows, a symbolic link needs a privilege, and a junction does not.
        import _winapi

        _winapi.CreateJunction(str(folder), str(link))
    else:
        link.symlink_to(os.path.relpath(folder, link.parent))
