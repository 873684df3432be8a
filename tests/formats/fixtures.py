"""Where the fixtures are, and how a sample is compared with one."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import socket
import sys
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from paramserver.wire.security.keys import KEY_VARIABLE
from paramserver.wire.versions import MODEL_FORMAT, PROTOCOL, STATE_FORMAT
from tests.formats import samples

ROOT = Path(__file__).resolve().parents[2]
FIXTURES = Path(__file__).with_name("fixtures")
PROTOCOL_BASELINE = FIXTURES / f"protocol-{PROTOCOL}"
EXPECTED_FILE = "expected.json"

#: These belong to one process on one machine, and no later process reads them.
NOT_KEPT = "logs", "lock", "address", "port"


class Fixture(NamedTuple):
    kind: str
    #: The name of the constant in `versions.py`, and its value.
    constant: str
    number: int
    #: Writes the sample to a folder, and returns the results that it must give later.
    write: Callable[[Path], dict[str, Any]]

    @property
    def folder(self) -> Path:
        return FIXTURES / f"{self.kind}-{self.number}"

    @property
    def advice(self) -> str:
        return f"the format has changed: give a new field a default, or raise {self.constant}; see CONTRIBUTING.md"

    def copy(self) -> dict[str, Any]:
        """Copy the fixture to `stored` in the current directory, and return its expected results."""
        shutil.copytree(self.folder, "stored")
        return dict(json.loads((self.folder / EXPECTED_FILE).read_text(encoding="utf-8")))


MODELS = Fixture("models", "MODEL_FORMAT", MODEL_FORMAT, samples.write_models)
RUNS = Fixture("runs", "STATE_FORMAT", STATE_FORMAT, samples.write_runs)
PROGRAM = Fixture("program", "STATE_FORMAT", STATE_FORMAT, samples.write_program)
SERVER = Fixture("server", "STATE_FORMAT", STATE_FORMAT, samples.write_server)
ALL = MODELS, RUNS, PROGRAM, SERVER


@contextmanager
def unchanged(folder: Path) -> Iterator[None]:
    """Check that the block changes nothing in a folder."""

    def contents() -> dict[Path, object]:
        paths = folder, *folder.rglob("*")
        return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in paths}

    before = contents()
    yield
    assert contents() == before


def kept_files(folder: Path) -> list[Path]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != EXPECTED_FILE)
    return sorted(file for file in files if {*file.relative_to(folder).parts}.isdisjoint(NOT_KEPT))


def without_machine(name: str, data: bytes, project: Path) -> bytes:
    """Return a file without the paths and the name of this machine. Exit if they are in a file with a checksum."""
    host = rb"(?<= on )%s\b" % re.escape(socket.gethostname()).encode()
    if name.endswith(("job.json", "origin.json", "result.json", ".jsonl")):
        data = re.sub(host, b"host", data.replace(bytes(project), b"/project"))
    content = data
    if zipfile.is_zipfile(io.BytesIO(data)):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            content = b"".join(map(archive.read, archive.namelist()))
    for text in (
        str(project),
        str(ROOT),
        f"@{socket.gethostname()}",
        f'"{socket.gethostname()}',
        os.environ[KEY_VARIABLE],
    ):
        if text.encode() in content:
            sys.exit(f"{name} contains {text}, which must not be committed")
    return data


def shape_of(folder: Path) -> set[str]:
    """Return the names of all files, JSON keys and tensors, with the types of their values but not the values."""
    shape = set()
    for file in kept_files(folder):
        name = file.relative_to(folder).as_posix()
        # Hashes, ids, serial numbers and versions differ between samples.
        shape |= {re.sub(r"[0-9a-f]{8,}|(?<=newest-)\d+", "#", line) for line in (name, *_shape(name, _content(file)))}
    return shape


def _content(file: Path) -> Any:
    data = file.read_bytes()
    if file.suffix == ".json":
        return json.loads(data)
    if file.suffix == ".jsonl":
        return [json.loads(line) for line in data.splitlines() if line]
    if file.suffix in (".safetensors", ".snapshot"):
        header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
        metadata = {
            key: text if key == "written_by" else json.loads(text)
            for key, text in header.pop("__metadata__", {}).items()
        }
        return {f"{name} {entry['dtype']} {len(entry['shape'])}d": "" for name, entry in header.items()} | metadata
    if zipfile.is_zipfile(file):
        with zipfile.ZipFile(file) as archive:
            return dict.fromkeys(archive.namelist(), "")
    return ""


def _shape(place: str, value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{place}: {key}"
            yield from _shape(f"{place}: {key}", item)
    elif isinstance(value, list):
        for item in value:
            yield from _shape(f"{place}[]", item)
    elif value is not None:
        yield f"{place} is {'text' if isinstance(value, str) else 'a number'}"
