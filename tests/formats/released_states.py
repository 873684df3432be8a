"""Stores what a released commit writes: python -m tests.formats.released_states COMMIT

Every later version must open it. Never replace an archive: today's code could not show what that commit wrote.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.formats import state_writer
from tests.formats.fixtures import ROOT

STATES = Path(__file__).with_name("states")

#: Stored files name their folder, so it has a name that says nothing about this machine.
_PROJECT = Path("/tmp/project")
_NOT_KEPT = re.compile(r"logs|lock|address|scratch|ready-\d|__pycache__")
_ANONYMOUS = 'import getpass, socket\ngetpass.getuser = lambda: "user"\nsocket.gethostname = lambda: "host"\n'


def _unpack(commit: str, folder: Path) -> int:
    """Put the package of a commit in `folder/src`, and return its state format."""
    archive = subprocess.check_output(["git", "archive", commit, "src", "server", "worker", "client"], cwd=ROOT)
    subprocess.run(["tar", "--extract"], input=archive, cwd=folder, check=True)
    for name in ("server", "worker", "client"):
        (folder / name).rename(folder / "src/paramserver" / name)
    (folder / "src/sitecustomize.py").write_text(_ANONYMOUS)
    versions = (folder / "src/paramserver/wire/versions.py").read_text()
    return int(re.findall(r"^STATE_FORMAT = (\d+)", versions, re.MULTILINE)[0])


def _kept(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if _NOT_KEPT.fullmatch(Path(member.name).name):
        return None
    for text in (str(ROOT), f"@{socket.gethostname()}", f'"{socket.gethostname()}'):
        if member.isfile() and text.encode() in (_PROJECT / member.name).read_bytes():
            sys.exit(f"{member.name} contains {text}, which must not be committed")
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    commit = parser.parse_args().commit[:8]
    with tempfile.TemporaryDirectory() as temporary:
        archive = STATES / f"{_unpack(commit, Path(temporary))}-{commit}.tar.gz"
        if archive.exists():
            sys.exit(f"{archive} exists, and is never renewed")
        variables = {"PATH": os.environ["PATH"], "HOME": temporary, "PYTHONPATH": f"{temporary}/src"}
        variables |= {"PARAMSERVER_KEY": state_writer.KEY, "OMP_NUM_THREADS": "1"}
        _PROJECT.mkdir()
        try:
            subprocess.run([sys.executable, "-P", state_writer.__file__], cwd=_PROJECT, env=variables, check=True)
            with tarfile.open(packed := Path(temporary, archive.name), "w:gz") as opened:
                opened.add(_PROJECT, ".", filter=_kept)
        finally:
            shutil.rmtree(_PROJECT)
        STATES.mkdir(exist_ok=True)
        shutil.move(packed, archive)
    print(f"wrote {archive.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
