"""`make wheel`: checks that a wheel has every file of the package, and trains a tutorial's example with it.

    python -m tests.package WHEEL

This is no test, because the new environment gets its libraries from a package registry.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).parents[1]

#: The top-level folders that are subpackages.
SUBPACKAGES = ("server", "worker", "client")


def copy_sources(clone: Path) -> None:
    """Copy all that the package is built of, as a new clone has it: without the links of an editable install."""

    def ignored(folder: str, _names: list[str]) -> tuple[str, ...]:
        return ("__pycache__", *(SUBPACKAGES if Path(folder) == ROOT / "src/paramserver" else ()))

    for name in ("src", "protos", *SUBPACKAGES):
        shutil.copytree(ROOT / name, clone / name, ignore=ignored)
    for name in ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, clone)


def differences(wheel: Path) -> list[str]:
    """Return the names of the files that the wheel lacks, has in excess, or has with another content."""
    folders = {ROOT / "src": "", ROOT / "protos": ""} | {ROOT / name: f"paramserver/{name}/" for name in SUBPACKAGES}
    expected = {
        prefix + path.relative_to(folder).as_posix(): path.read_bytes()
        for folder, prefix in folders.items()
        for path in folder.rglob("*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    with zipfile.ZipFile(wheel) as archive:
        found = {name: archive.read(name) for name in archive.namelist() if ".dist-info/" not in name}
    return sorted(name for name in expected.keys() | found.keys() if expected.get(name) != found.get(name))


def train_in_a_new_environment(wheel: Path, folder: Path) -> None:
    """Install the wheel in `folder`, and check that a tutorial's job prints what it says."""
    tutorial = (ROOT / "docs/tabular.md").read_text(encoding="utf-8")
    code, output = re.findall(r"```python\n([^`]*load_digits[^`]*)```\n\n```\n(.*?)```", tutorial, re.DOTALL)[0]
    venv.create(folder / "venv")
    python = folder / "venv" / ("Scripts" if sys.platform == "win32" else "bin") / "python"
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile"]
    subprocess.run([*install, f"{wheel.resolve()}[sklearn]"], check=True)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PARAM", "XDG"))}
    environment |= {"HOME": str(folder), "USERPROFILE": str(folder)}
    printed = subprocess.check_output([python, "-c", code], cwd=folder, env=environment, text=True, timeout=300)
    # The last digits of the accuracy differ between processors.
    if printed[:4] != output[:4] or printed.splitlines()[1:] != output.splitlines()[1:]:
        sys.exit(f"a tutorial's example printed\n{printed}instead of\n{output}")


def main(wheel: Path) -> None:
    if wrong := differences(wheel):
        sys.exit(f"{wheel} differs from the sources in {len(wrong)} files: {', '.join(wrong[:10])}")
    with TemporaryDirectory() as folder:
        train_in_a_new_environment(wheel, Path(folder))
    print(f"{wheel} has every file of the package, and trains a tutorial's example in a new environment")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
