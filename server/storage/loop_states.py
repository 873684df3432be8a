"""The saved states of scripts, in the folder `loops` of the state directory.

    <serial>.safetensors     a state, which the server never interprets
    <serial>-<sha256>.json   its `SavedState`; written second, and named after the hash of its own bytes

They follow the rules of snapshots: a damaged one is passed over for the one before it, each key keeps those of its last
jobs, and a full disk does not end training. A state that cannot be written stays in memory until the next one arrives.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from paramserver.server.script_engine.saved_state import RunIdentity, SavedState, StateChoice, choose
from paramserver.server.storage.state_directory import KEPT_SNAPSHOTS, remove_durably
from paramserver.system.disk import sync_folder
from paramserver.system.linux.malloc import release_free_memory
from paramserver.system.new_files import PRIVATE_MODE, atomically
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import NotReady

log = logging.getLogger(__name__)

#: The name of the folder.
LOOPS_FOLDER = "loops"

CHUNK_BYTES = 1 << 20


class LoopStates:
    """The last two states of each loop. Belongs to the event loop; one thread writes the files.

    Args:
        state: the server's state directory; None: states are kept in a temporary folder until `close`.
        kept_jobs: the number of jobs of each key whose states are kept.
    """

    def __init__(self, state: Path | None, kept_jobs: int) -> None:
        self._folder = None if state is None else state / LOOPS_FOLDER
        self._temporary: TemporaryFolder | None = None
        self._kept_jobs = kept_jobs
        #: The states by their serial numbers, the oldest first.
        self._states: dict[int, SavedState] = {}
        #: The bytes of the states that are not on disk.
        self._unwritten: dict[int, Sequence[bytes]] = {}
        #: Whether the files are intact, by serial. The results hold only for the start of a job in `_checked_for`.
        self._checks: dict[int, asyncio.Future[bool]] = {}
        self._checked_for: RunIdentity | None = None
        self._writing: set[asyncio.Task[str]] = set()
        self._thread = ThreadPoolExecutor(1, "states")
        self._serial = 0
        if self._folder is None:
            return
        for file in sorted(self._folder.glob("*-*.json")):
            with suppress(OSError, ValueError):
                serial, checksum = file.stem.split("-")
                self._serial = int(serial)
                text = file.read_bytes()
                if hashlib.sha256(text).hexdigest() == checksum:
                    self._states[self._serial] = SavedState.model_validate_json(text)
                    continue
            log.error("%s is damaged, so its state is passed over", file)

    def find(self, run: RunIdentity) -> StateChoice | None:
        """Return the newest undamaged state from which a loop may continue, see `choose`.

        Returns None while a thread verifies a file. Ask again later: each call chooses among the states that exist
        then, so states may be added or removed in between.
        """
        if self._checked_for is None or not run.shares_attempt(self._checked_for):
            self._checked_for = run
            self._checks.clear()
        choice = choose(run, [*reversed(self._states.values())])
        damaged: list[int] = []
        for state in choice.states:
            serial = self._serial_of(state)
            if (is_intact := self._is_intact(serial)) is None:
                return None
            if is_intact:
                notice = f"the newest saved state is damaged, so the run continues from step {state.round}"
                choice = choice._replace(states=[state], notice=notice if damaged else choice.notice)
                break
            damaged.append(serial)
        else:
            if damaged:
                choice = StateChoice([], "all saved states of this run are damaged, so it begins again")
        for serial in damaged:
            log.error("%s is damaged or missing, so it is passed over", self._file(serial))
            del self._states[serial]
        return choice

    def _is_intact(self, serial: int) -> bool | None:
        """Return whether a state matches its checksum; None while that is being verified."""
        if serial in self._unwritten:
            return True
        if serial not in self._checks:
            self._checks[serial] = asyncio.get_running_loop().run_in_executor(
                None, _has_checksum, self._file(serial), self._states[serial].checksum
            )
        check = self._checks[serial]
        return check.result() if check.done() else None

    async def read(self, state: SavedState) -> Iterable[bytes]:
        """Return the bytes of a state. They are read as they are used, since many processes may load it at once.

        Raises:
            NotReady: if it is gone or damaged.
        """
        if (serial := self._serial_of(state)) in self._unwritten:
            return self._unwritten[serial]

        def read() -> Iterator[bytes]:
            with suppress(OSError), self._file(serial).open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == state.checksum:
                    file.seek(0)
                    yield b""
                    yield from iter(lambda: file.read(CHUNK_BYTES), b"")
                    return
            raise NotReady(f"the state of step {state.round} is damaged or missing")

        chunks = read()
        # The first chunk is empty. Reading it verifies the checksum, which must not block the event loop.
        try:
            await asyncio.to_thread(next, chunks)
        except NotReady:
            # The file was damaged after `find` had verified it.
            self._checks.pop(serial, None)
            raise
        return chunks

    def last_written(self, run: RunIdentity) -> SavedState | None:
        """Return the state from which a loop would continue after a restart of the server; None if there is none."""
        return next(iter(choose(run, self._written()).states), None)

    def _written(self) -> list[SavedState]:
        """Return the states that are on disk, the newest first."""
        return [state for serial, state in reversed(self._states.items()) if serial not in self._unwritten]

    def files(self) -> list[tuple[SavedState, list[Path]]]:
        """Return each state with its files, the oldest first."""
        files: dict[int, list[Path]] = {}
        if self._folder is not None:
            for file in self._folder.glob("[0-9]" * 10 + "*"):
                files.setdefault(int(file.name[:10]), []).append(file)
        return [(state, files.get(serial, [])) for serial, state in self._states.items()]

    def remove(self, is_obsolete: Callable[[SavedState], bool]) -> None:
        """Remove states."""
        for serial in [serial for serial, each in self._states.items() if is_obsolete(each)]:
            del self._states[serial]
            self._unwritten.pop(serial, None)
            self._thread.submit(_remove_files, [self._file(serial)])

    async def remove_job(self, job_id: str) -> None:
        """Remove the states of a job that has ended, and wait until that is durable.

        Raises:
            StateError: if a file cannot be removed.
        """
        self.remove(lambda state: state.run.job_id == job_id)
        if self._folder is not None:
            await asyncio.get_running_loop().run_in_executor(
                self._thread, _remove_others, self._folder, set(self._states)
            )

    def add(
        self, state: SavedState, chunks: Sequence[bytes], notify: Callable[[str], None] = log.info
    ) -> asyncio.Task[str]:
        """Keep a state, which can be read at once. The task writes it, and returns why that has failed, if it has.

        `notify` gets a message for each earlier job whose states are deleted to make room.
        """
        self._serial += 1
        self._states[self._serial] = state
        self._unwritten[self._serial] = chunks
        task = asyncio.create_task(self._write(self._serial, state, chunks, notify))
        self._writing.add(task)
        task.add_done_callback(self._writing.discard)
        task.add_done_callback(lambda _task: release_free_memory())
        return task

    async def _write(
        self, serial: int, state: SavedState, chunks: Sequence[bytes], notify: Callable[[str], None]
    ) -> str:
        error = ""
        in_thread = asyncio.get_running_loop().run_in_executor
        try:
            await in_thread(self._thread, _write_files, self._file(serial), state, chunks)
            self._unwritten.pop(serial, None)
        except OSError as failure:
            error = f"the server cannot write the state: {failure.strerror or failure}"
        obsolete = self._obsolete(serial, state.run)
        trained_before = self._trained_jobs(state.run.key)
        for old_serial in obsolete:
            del self._states[old_serial]
            self._unwritten.pop(old_serial, None)
        for job_id in sorted(set(trained_before) - set(self._trained_jobs(state.run.key))):
            notify(f"the saved state of run {job_id} was deleted; only {self._kept_jobs} trained runs are kept")
        await in_thread(self._thread, _remove_files, [*map(self._file, obsolete)])
        return error

    def _trained_jobs(self, key: str) -> list[str]:
        """Return the ids of a key's jobs that have at least one step on disk, the newest first."""
        return [*dict.fromkeys(state.run.job_id for state in self._written() if state.run.key == key and state.round)]

    def _obsolete(self, serial: int, run: RunIdentity) -> list[int]:
        """Return the serials that a new state supersedes. An unwritten state never supersedes a state on disk."""
        earlier = {number: state.run for number, state in self._states.items() if number < serial}
        same_key = {number: other for number, other in earlier.items() if other.key == run.key}
        same_loop = [
            number for number, other in same_key.items() if (other.job_id, other.loop) == (run.job_id, run.loop)
        ]
        same_loop = [number for number in same_loop if not run.differences(same_key[number])]
        obsolete = {
            number for number in self._unwritten if number in same_loop or earlier.get(number, run).job_id != run.job_id
        }
        if serial not in self._unwritten:
            kept = {run.job_id, *self._trained_jobs(run.key)[: self._kept_jobs]}
            obsolete.update(number for number, other in same_key.items() if other.job_id not in kept)
            obsolete.update([number for number in same_loop if number not in obsolete][: 1 - KEPT_SNAPSHOTS])
        return sorted(obsolete)

    async def until_written(self) -> None:
        """Wait until no state is being written."""
        while self._writing:
            await asyncio.wait(self._writing)

    async def close(self) -> None:
        """Finish writing, and remove the temporary folder if there is one."""
        await self.until_written()
        self._thread.shutdown()
        if self._temporary is not None:
            self._temporary.remove()

    def _serial_of(self, state: SavedState) -> int:
        return next((serial for serial, each in self._states.items() if each is state), 0)

    def _file(self, serial: int) -> Path:
        if self._folder is None:
            self._temporary = TemporaryFolder()
            self._folder = self._temporary.path
        return self._folder / f"{serial:010d}.safetensors"


def checksum_of(chunks: Sequence[bytes]) -> str:
    """Return the SHA-256 of a state's bytes."""
    hasher = hashlib.sha256()
    for chunk in chunks:
        hasher.update(chunk)
    return hasher.hexdigest()


def _has_checksum(file: Path, checksum: str) -> bool:
    with suppress(OSError), file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest() == checksum
    return False


def _write_files(file: Path, state: SavedState, chunks: Sequence[bytes]) -> None:
    file.parent.mkdir(mode=0o700, exist_ok=True)
    # A killed server may have left a partial file. Other hidden files stay, because the folder may be a link.
    for partial in file.parent.glob(f".{'[0-9]' * 10}[.-]*"):
        partial.unlink()
    text = state.model_dump_json(indent=1).encode()
    with atomically(file, PRIVATE_MODE) as opened:
        opened.writelines(chunks)
    with atomically(file.with_name(f"{file.stem}-{checksum_of([text])}.json"), PRIVATE_MODE) as opened:
        opened.write(text)
    sync_folder(file.parent)


def _remove_others(folder: Path, serials: set[int]) -> None:
    """Remove all states but these, including the incomplete ones that a crash has left."""
    digits = "[0-9]" * 10
    files = [*folder.glob(f"{digits}[.-]*"), *folder.glob(f".{digits}[.-]*")]
    remove_durably(file for file in files if int(file.name.lstrip(".")[:10]) not in serials)


def _remove_files(files: Sequence[Path]) -> None:
    for file in files:
        with suppress(OSError):
            for path in (*file.parent.glob(f"{file.stem}-*.json"), file):
                path.unlink()
