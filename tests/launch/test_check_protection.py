"""`paramserver check` lets a script save as usual in a copy of its folder, and change none of the user's files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from paramserver.launch.check.script import check_script
from paramserver.system.linux import landlock
from paramserver.wire.errors import RequestError
from tests.support.scripts.check import check

#: It uses a shell, since native code such as `torch.save` also writes without Python's knowledge.
SCRIPT = """
import os, sys
refused = [command for command in sys.argv[1:] if os.system(command)]
sys.exit(f"refused: {refused}")
"""


@pytest.mark.skipif(not landlock.version(), reason="needs Landlock")
@pytest.mark.ci
def test_a_script_reads_everything_and_writes_only_to_copies(tmp_path: Path) -> None:
    project = tmp_path / "project"
    (project / "checkpoints").mkdir(parents=True)
    (tmp_path / "outside").mkdir()
    (project / "linked").symlink_to(tmp_path / "outside")
    (project / "latest").symlink_to("checkpoints")
    names = "best.pt", "checkpoints/best.pt", "checkpoints/large.pt", "linked/best.pt"
    for name in names:
        (project / name).write_bytes(b"trained")
    os.truncate(project / "checkpoints/large.pt", 300 << 20)
    (project / "train.py").write_text(SCRIPT, encoding="utf-8")
    before = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")}

    allowed = [f"grep -q trained {name}" for name in (*names, "../outside/best.pt")]
    allowed += [f"echo > {name}" for name in ("best.pt", "checkpoints/best.pt", "checkpoints/new.pt", "linked/best.pt")]
    allowed += ["echo > latest/best.pt", "rm latest"]
    refused = [f"echo > {name}" for name in ("checkpoints/large.pt", "../outside/best.pt", project / "best.pt")]
    refused += [f"rm {project}/best.pt", f"mv best.pt {project}/best.pt", f"mkdir {project}/new"]
    _, output = check(project, "train.py", *allowed, *refused)

    assert f"refused: {refused}" in output
    assert "--unprotected" in output
    assert {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")} == before


def test_a_system_without_protection_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(landlock, "version", lambda: 0)
    with pytest.raises(RequestError, match=r"cannot keep the script from overwriting.*--unprotected"):
        check_script(["train.py"], 2, 18, True, print)
