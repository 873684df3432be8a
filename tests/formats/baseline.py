"""The baseline of the protocol: its `.proto` files without comments, which `buf breaking` compares with."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.protocol import FILES, PROTOS

BUF = Path(sys.executable).with_name("buf")


def current_files() -> dict[str, str]:
    """Return the files of a baseline of the present protocol, by their names."""
    # Without its own configuration, the baseline would have to be a module of the repository's workspace.
    files = {"buf.yaml": "version: v2\n"}
    for file in FILES:
        lines = (re.sub(r"\s*//.*", "", line) for line in file.read_text(encoding="utf-8").splitlines())
        files[file.relative_to(PROTOS).as_posix()] = "".join(f"{line}\n" for line in lines if line)
    return files


def breaking_changes(baseline: Path) -> str:
    """Return what `buf breaking` objects to; empty if the protocol is compatible with the baseline."""
    command = [str(BUF), "breaking", "protos", "--against", str(baseline)]
    done = subprocess.run(command, cwd=PROTOS.parent, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr if done.returncode else ""
