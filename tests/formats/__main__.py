"""`make formats`: writes the missing fixtures and the baseline for the numbers in `versions.py`."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from paramserver.wire.versions import PROTOCOL
from tests.formats import baseline, samples
from tests.formats.fixtures import (
    ALL,
    EXPECTED_FILE,
    FIXTURES,
    PROTOCOL_BASELINE,
    ROOT,
    Fixture,
    kept_files,
    without_machine,
)

COMPUTATIONS = ROOT / "tests/wire/protocol_versions"


def write_folder(folder: Path, files: dict[str, bytes]) -> None:
    """Write a fixture or a baseline."""
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    print(f"wrote {folder.relative_to(ROOT)}")


def renew_baseline(is_forced: bool) -> None:
    if PROTOCOL_BASELINE.exists() and not is_forced and (changes := baseline.breaking_changes(PROTOCOL_BASELINE)):
        sys.exit(f"{changes}These changes break protocol {PROTOCOL}: raise PROTOCOL, and run `make formats` again.")
    for earlier in FIXTURES.glob("protocol-*"):
        shutil.rmtree(earlier)
    write_folder(PROTOCOL_BASELINE, {name: text.encode() for name, text in baseline.current_files().items()})
    if is_forced or not (COMPUTATIONS / f"{PROTOCOL}.json").exists():
        for earlier in COMPUTATIONS.glob("*.json"):
            earlier.unlink()
        subprocess.run([sys.executable, "-m", "tests.wire.test_protocol_version"], cwd=ROOT, check=True)


def write_fixture(fixture: Fixture) -> None:
    with tempfile.TemporaryDirectory() as temporary, chdir(temporary):
        project = Path.cwd()
        os.environ["XDG_CACHE_HOME"] = str(project / ".cache")
        samples.write_project()
        stored = project / "stored"
        stored.mkdir()
        files = {EXPECTED_FILE: (json.dumps(fixture.write(stored), indent=2) + "\n").encode()}
        files |= {file.relative_to(stored).as_posix(): file.read_bytes() for file in kept_files(stored)}
    write_folder(fixture.folder, {name: without_machine(name, data, project) for name, data in files.items()})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--force", action="store_true", help="replace the protocol's baseline despite the same number")
    is_forced = parser.parse_args().force
    # The key is discarded, so nothing in the fixtures can be used with a real server.
    os.environ[KEY_VARIABLE] = new_key()
    renew_baseline(is_forced)
    for fixture in ALL:
        if not fixture.folder.exists():
            write_fixture(fixture)
        else:
            print(f"kept {fixture.folder.relative_to(ROOT)}: a released fixture is never renewed")


if __name__ == "__main__":
    main()
