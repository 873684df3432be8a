"""A simulated disk. On power loss, data that was written but not synced is lost, torn or kept.

Every operation takes time and takes effect when it ends. A process may die between any two operations, even within one
call of the code under test. A thread pauses for each operation. The event loop runs ahead of the clock instead, and its
operations after the moment of death are undone. `Path`, `Os` and `Flock` imitate the parts of `pathlib.Path`, `os` and
`fcntl` that the code under test uses. They act on the disk of the running process.
"""

from __future__ import annotations

import errno
import fnmatch
import json
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import PurePosixPath
from random import Random
from types import SimpleNamespace, TracebackType
from typing import NamedTuple, Self

from paramserver.system.file_writer import ScratchFile
from tests.simulation.loop import Process

#: A directory, and a name in it.
Place = tuple[str, str]

_NOWHERE = "", ""

#: Stands for the inodes of all files without a name.
_UNNAMED = -2


class Operation(NamedTuple):
    """One change of the disk, and the time at which it takes effect."""

    at: float
    #: create (or link), write, overwrite, truncate, fsync (of a file), mkdir, rmdir, rename, unlink, sync.
    kind: str
    #: Empty if the operation affects only the content of a file.
    place: Place
    #: The file, if the operation has one.
    inode: int
    data: bytes = b""
    #: The new place of a file that is renamed.
    target: Place = _NOWHERE


class Content:
    """Files and directories."""

    def __init__(self) -> None:
        self.directories: dict[str, dict[str, int]] = {"/": {}}
        self.files: dict[int, bytes] = {}

    def copy(self) -> Content:
        other = Content()
        other.directories = {path: dict(entries) for path, entries in self.directories.items()}
        other.files = dict(self.files)
        return other

    def apply(self, op: Operation) -> None:
        directory, name = op.place
        entries = self.directories.get(directory)
        match op.kind:
            case "write":
                self.files[op.inode] = self.files.get(op.inode, b"") + op.data
            case "overwrite":
                self.files[op.inode] = op.data + self.files[op.inode][len(op.data) :]
            case "truncate":
                self.files[op.inode] = b""
            case "create":
                self.files.setdefault(op.inode, b"")
                if entries is not None:
                    entries[name] = op.inode
            case "mkdir":
                if entries is not None:
                    entries[name] = -1
                    self.directories.setdefault(_join(directory, name), {})
            case "rename":
                # If earlier operations were lost, the old name may be missing, or belong to another file.
                if entries is not None and op.target[0] in self.directories:
                    entries.pop(name, None)
                    self.files.setdefault(op.inode, b"")
                    self.directories[op.target[0]][op.target[1]] = op.inode
            case "rmdir":
                if entries is not None and not self.directories.get(_join(directory, name)):
                    entries.pop(name, None)
                    self.directories.pop(_join(directory, name), None)
            case "unlink":
                if entries is not None:
                    entries.pop(name, None)


class Disk:
    """The disk of a machine. It outlives the machine's processes."""

    def __init__(self, delay: Callable[[], float], fault: Callable[[str], int] = lambda _: 0) -> None:
        self._delay = delay
        #: Returns the error number with which an operation fails, or 0.
        self._fault = fault
        self._base = Content()
        #: The content as the processes see it.
        self.content = self._base.copy()
        self._operations: list[Operation] = []
        self._inodes = 0
        self.descriptors: dict[int, tuple[str, int]] = {}
        self._last_descriptor = 100
        #: Directories and the process that has locked each.
        self.locks: dict[str, Process] = {}
        #: The files that cannot be read, by inode, and their error numbers.
        self.unreadable: dict[int, int] = {}
        #: Called after every operation that has succeeded.
        self.watch: Callable[[Operation], None] = lambda _: None

    def do(
        self, kind: str, place: Place = _NOWHERE, inode: int = 0, data: bytes | memoryview = b"", to: Place = _NOWHERE
    ) -> None:
        """Perform an operation, or raise OSError."""
        process = Process.current
        assert process is not None
        assert process.alive
        if process.threads.is_in_thread:
            process.threads.pause(self._delay())
        else:
            process.io_time += self._delay()
        # Copy the data only now, because it may have changed during the pause.
        data = bytes(data)
        number = self._fault(kind)
        if number:
            if kind == "write" and number == errno.ENOSPC:
                # The part that fitted is written.
                part = Operation(process.io_time, kind, place, inode, data[: len(data) // 2])
                self._operations.append(part)
                self.content.apply(part)
            raise OSError(number, os.strerror(number))
        if kind in ("rename", "unlink"):
            inode = Path(*place)._inode()
        operation = Operation(process.io_time, kind, place, inode, data, to)
        self._operations.append(operation)
        self.content.apply(operation)
        self.watch(operation)

    def read(self) -> None:
        """Begin to read a file or a directory. This takes time only in a thread."""
        process = Process.current
        assert process is not None
        if process.threads.is_in_thread:
            process.threads.pause(self._delay())

    def open(self, path: str, write: bool) -> File:
        if not write:
            self.read()
        directory, name = _split(path)
        entries = self.content.directories.get(directory)
        if entries is None or (name not in entries and not write):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if write and name in entries:
            inode = entries[name]
            self.do("truncate", inode=inode)
        elif write:
            self._inodes += 1
            inode = self._inodes
            self.do("create", (directory, name), inode)
        else:
            inode = entries[name]
            if number := self.unreadable.get(inode):
                raise OSError(number, os.strerror(number))
        return File(self, inode, self.describe(path, inode))

    def describe(self, path: str, inode: int) -> int:
        """Return a new descriptor."""
        self._last_descriptor += 1
        self.descriptors[self._last_descriptor] = path, inode
        return self._last_descriptor

    def process_died(self, at: float) -> None:
        """Undo the operations after the process died. Earlier ones stay visible, but may still be unsynced."""
        done = [op for op in self._operations if op.at <= at]
        self._settle([])
        self._operations = done
        for operation in done:
            self.content.apply(operation)

    def power_lost(self, at: float, rng: Random) -> None:
        """Keep everything that was synced, and a random part of the rest."""
        done = [op for op in self._operations if op.at <= at]
        synced_files = {op.inode: i for i, op in enumerate(done) if op.kind == "fsync"}
        synced_directories = {op.place[0]: i for i, op in enumerate(done) if op.kind == "sync"}
        # A file system with an ordered journal loses only the last operations. Others may lose any of them.
        in_order = rng.random() < 0.5
        journal_end = int(rng.random() * (len(done) + 1))
        kept: list[Operation] = []
        torn: set[int] = set()
        for i, op in enumerate(done):
            if op.kind in ("write", "overwrite", "truncate"):
                if i < synced_files.get(op.inode, -1):
                    kept.append(op)
                elif op.inode not in torn:
                    fate = rng.random()
                    if fate < 0.4:
                        kept.append(op)
                    else:
                        torn.add(op.inode)
                        if fate < 0.7 and op.kind == "write" and op.data:
                            # Draw a fraction, so that the length of the data does not affect later random numbers.
                            cut = int(rng.random() * len(op.data))
                            kept.append(op._replace(data=op.data[:cut] + bytes(rng.choice((0, len(op.data) - cut)))))
            elif op.kind in ("fsync", "sync"):
                continue
            else:
                is_synced = any(i < synced_directories.get(directory, -1) for directory, _ in (op.place, op.target))
                if is_synced or (i < journal_end if in_order else rng.random() < 0.5):
                    kept.append(op)
        self._settle(kept)

    def flip(self, inode: int, rng: Random) -> None:
        """Flip a bit of a file while no process runs."""
        data = bytearray(self.content.files[inode])
        data[int(rng.random() * len(data))] ^= 1 << int(rng.random() * 8)
        self._base.files[inode] = self.content.files[inode] = bytes(data)
        self._operations = [op for op in self._operations if op.inode != inode or op.place != _NOWHERE]

    def change_by_hand(self, kind: str, place: Place, inode: int) -> None:
        """Remove a file or put it back, as an operator would, and sync the whole disk."""
        self.content.apply(Operation(0.0, kind, place, inode))
        self._base = self.content.copy()
        self._operations = []

    def _settle(self, operations: list[Operation]) -> None:
        for operation in operations:
            self._base.apply(operation)
        self._operations = []
        self.content = self._base.copy()
        self.descriptors.clear()
        self.locks.clear()


class File:
    """An open file."""

    def __init__(self, disk: Disk, inode: int, descriptor: int) -> None:
        self._disk, self._inode, self._descriptor = disk, inode, descriptor
        self._position = 0
        #: Whether a write replaces the first bytes. Otherwise it appends.
        self.overwrites = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._disk.descriptors.pop(self._descriptor, None)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, data: bytes | memoryview) -> int:
        # An overwrite is kept whole or not at all, which disks guarantee only for one sector.
        assert not self.overwrites or len(data) <= 512
        self._disk.do("overwrite" if self.overwrites else "write", inode=self._inode, data=data)
        return len(data)

    def flush(self) -> None:
        pass

    def seek(self, position: int) -> None:
        self._position = position

    def read(self, count: int) -> bytes:
        data = self._disk.content.files[self._inode][self._position :][:count]
        self._position += len(data)
        return data


class UnnamedFile(ScratchFile):
    """A file whose writes take time, and can fail. Its bytes stay in memory, since they never outlive the process."""

    def write(self, data: bytes | memoryview, offset: int | None = None) -> None:
        _disk().do("write", inode=_UNNAMED)
        super().write(data, offset)


class Path(PurePosixPath):
    """A path on the simulated disk."""

    @property
    def disk(self) -> Disk:
        """The disk of the running process."""
        return _disk()

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:  # noqa: ARG002
        directory, name = _split(str(self))
        entries = self.disk.content.directories.get(directory)
        if entries is None:
            if not parents:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            self.parent.mkdir(parents=True, exist_ok=True)
        elif name in entries or not name:
            if not exist_ok:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
            return
        self.disk.do("mkdir", (directory, name))

    def exists(self) -> bool:
        directory, name = _split(str(self))
        return not name or name in self.disk.content.directories.get(directory, {})

    def is_dir(self) -> bool:
        return str(self) in self.disk.content.directories and self.exists()

    def is_file(self) -> bool:
        return self.exists() and not self.is_dir()

    def iterdir(self) -> Iterator[Self]:
        self.disk.read()
        if not self.exists():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return iter([self / name for name in self.disk.content.directories[str(self)]])

    def glob(self, pattern: str) -> Iterator[Self]:
        return (self / name for name in fnmatch.filter(self.disk.content.directories.get(str(self), ()), pattern))

    def open(self, mode: str = "r", buffering: int = -1) -> File:  # noqa: ARG002 (pathlib's)
        file = self.disk.open(str(self), write="w" in mode)
        file.overwrites = "+" in mode
        return file

    def stat(self) -> os.stat_result:
        self.disk.read()
        size = 0 if self.is_dir() else len(self.disk.content.files[self._inode()])
        return os.stat_result((0o100600, 0, 0, 1, 0, 0, size, 0, 0, 0))

    def read_bytes(self) -> bytes:
        with self.open("rb"):
            return self.disk.content.files[self._inode()]

    def rename(self, target: Path) -> Path:
        self.disk.do("rename", _split(str(self)), to=_split(str(target)))
        return target

    def rmdir(self) -> None:
        if self.disk.content.directories[str(self)]:
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY))
        self.disk.do("rmdir", _split(str(self)))

    def hardlink_to(self, target: Path) -> None:
        if self.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        self.disk.do("create", _split(str(self)), target._inode())

    def _inode(self) -> int:
        if not self.exists():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        directory, name = _split(str(self))
        return self.disk.content.directories[directory][name]

    def unlink(self, missing_ok: bool = False) -> None:
        try:
            # A file that does not exist costs no operation.
            self._inode()
            self.disk.do("unlink", _split(str(self)))
        except FileNotFoundError:
            if not missing_ok:
                raise


class Os:
    """The file functions of `os`."""

    O_RDONLY, O_DIRECTORY = os.O_RDONLY, os.O_DIRECTORY
    O_WRONLY, O_CREAT, O_EXCL, O_APPEND = os.O_WRONLY, os.O_CREAT, os.O_EXCL, os.O_APPEND

    def __init__(self, rng: Random) -> None:
        self.urandom = rng.randbytes

    @property
    def _disk(self) -> Disk:
        return _disk()

    def open(self, path: Path, flags: int, _mode: int = 0o666) -> int:
        if flags == os.O_RDONLY | os.O_DIRECTORY:
            if not path.is_dir():
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            return self._disk.describe(str(path), -1)
        assert flags == os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, "only new files are opened this way"
        if path.exists():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
        return self._disk.open(str(path), write=True).fileno()

    def writev(self, descriptor: int, buffers: Sequence[bytes | memoryview]) -> int:
        data = b"".join(buffers)
        self._disk.do("write", inode=self._disk.descriptors[descriptor][1], data=data)
        return len(data)

    def fdatasync(self, descriptor: int) -> None:
        self.fsync(descriptor)

    def close(self, descriptor: int) -> None:
        path, _ = self._disk.descriptors.pop(descriptor)
        self._disk.locks.pop(path, None)

    def fsync(self, descriptor: int) -> None:
        path, inode = self._disk.descriptors[descriptor]
        if inode < 0:
            self._disk.do("sync", (path, ""))
        else:
            self._disk.do("fsync", inode=inode)


class Flock:
    """The lock functions of `fcntl`."""

    LOCK_EX, LOCK_NB = 2, 4

    def flock(self, descriptor: int, flags: int) -> None:
        assert flags == self.LOCK_EX | self.LOCK_NB
        assert Process.current is not None
        disk = _disk()
        path, _ = disk.descriptors[descriptor]
        if path in disk.locks:
            raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK))
        disk.locks[path] = Process.current


def metadata_of(content: bytes) -> dict[str, str]:
    """Return the metadata in the bytes of a safetensors file."""
    metadata: dict[str, str] = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])["__metadata__"]
    return metadata


@contextmanager
def safe_open(path: Path, _framework: str) -> Iterator[SimpleNamespace]:
    """Imitate `safetensors.safe_open`, for the metadata only."""
    yield SimpleNamespace(metadata=lambda: metadata_of(path.read_bytes()))


def _disk() -> Disk:
    process = Process.current
    assert process is not None
    found: Disk = process.disk
    return found


def _split(path: str) -> Place:
    parent, _, name = path.rpartition("/")
    return parent or "/", name


def _join(directory: str, name: str) -> str:
    return f"{directory.rstrip('/')}/{name}"
