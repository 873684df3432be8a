"""A process that reads a pickled model uses the same copy of a library as the program that wrote it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

WRITE = """
import sys
from pathlib import Path
from paramserver.models.loading import session_objects
sys.path.insert(0, "preferred/site-packages")
import some_library
session_objects.write(Path(), "model", some_library.version)
"""
READ = """
from pathlib import Path
from paramserver.models.loading import session_objects
print(session_objects.read(next(Path().glob("model-*")))())
"""


def test_a_folder_of_libraries_keeps_its_precedence(tmp_path: Path) -> None:
    for name in ("preferred", "usual"):
        folder = tmp_path / name / "site-packages"
        folder.mkdir(parents=True)
        (folder / "some_library.py").write_text(f"def version():\n    return {name!r}\n")
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "usual/site-packages")}

    def run(code: str) -> str:
        return subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, env=environment, text=True)

    run(WRITE)
    assert run(READ) == "preferred\n"
