"""Selects the project files that are uploaded with a job, or sent to the hosts of a program."""

from __future__ import annotations

import hashlib
import logging
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from fnmatch import fnmatch
from glob import glob
from itertools import accumulate, groupby, islice
from pathlib import Path
from typing import NamedTuple

from paramserver.client.gitignore import IgnoreRule, ignored_by_git, is_excluded, read_rules
from paramserver.client.progress.words import size
from paramserver.models.files.archive import is_outside_project, is_sendable_path, names_for_workers, pack
from paramserver.models.loading.imported_files import sources_of
from paramserver.wire.errors import RequestError
from paramserver.wire.job.file_names import MAX_PROJECT_BYTES, MAX_PROJECT_FILES, list_names
from paramserver.wire.job.methods import custom_methods
from paramserver.wire.job.schema import Job
from paramserver.wire.job.section import is_custom
from paramserver.wire.security.key_search import key_search
from paramserver.wire.security.keys import key_file, old_key_file
from paramserver.wire.security.printable import printable

log = logging.getLogger(__name__)

#: Files above this size are not sent. A folder or pattern that the job names as data counts as one file.
MAX_FILE_BYTES = 10**7
_TOO_LARGE_REASON = f"it is larger than {MAX_FILE_BYTES // 10**6} MB"

#: Limits on the list of sent files that the user sees: for one top-level folder, and in all.
_MAX_LISTED_IN_FOLDER = 20
_MAX_LISTED = 200

#: Names of files that usually hold a key.
_KEY_NAMES = ("key", "*[._-]key", "*.pem", "*.crt", "id_rsa*", "id_ecdsa*", "id_ed25519*")
#: A folder that contains one of these sets of entries is a Python environment, a server's state directory, or a run
#: directory.
_SPECIAL_FOLDER_MARKERS = (("pyvenv.cfg",), ("conda-meta",), ("server.json", "address"), ("job.json", "lock"))


class _Selection(NamedTuple):
    """The files to send, and the reason for excluding each other file or folder."""

    files: set[str]
    excluded: dict[str, str]
    #: How the files exceed the limits of an archive; empty if they do not.
    excess: str = ""


def with_project(job: Job) -> Job:
    """Return the job with an archive of its folder as it is now, see docs/machines.md#send-your-files-with-a-job.

    A job file without code of the user takes only the files that it names. So does a job in the home directory, and a
    job file in a folder that is too large. A job with sites or privacy takes only its code.

    Raises:
        RequestError: if the code contains the user's key, or a file cannot be read.
    """
    folder = job.folder.resolve()
    names = job.task.use, *custom_methods(job).values(), *names_for_workers(job), job.data.file_of("test")
    with _sending_errors():
        code = _find_code_files([name.rpartition(":")[0] for name in names], folder)
        # Send nothing if only the workers have the model's code, because they must then run it in their own folders.
        selection = _choose_files(job, folder, code) if code or not is_custom(job.task.use) else _Selection(set(), {})
        data = _pack(folder, code, selection)
    return job.with_archive(hashlib.sha256(data).hexdigest() if data else "", data)


def pack_program(folder: Path, origins: Sequence[str]) -> bytes:
    """Return an archive of a program's folder as it is now. `origins` name the program, as for `sources_of`.

    A program in the home directory takes only its code.

    Raises:
        RequestError: if the folder is too large, the code contains the user's key, or a file cannot be read.
    """
    folder = folder.resolve()
    with _sending_errors():
        code = _find_code_files(origins, folder)
        if is_home := _is_home(folder):
            log.warning("%s is not the folder of one project, so only the program and what it imports are sent", folder)
        selection = _select(folder, code, [] if is_home else None, set())
        if selection.excess:
            raise RequestError(selection.excess)
        data = _pack(folder, code, selection)
    if large := [name for name, why in selection.excluded.items() if why == _TOO_LARGE_REASON]:
        log.warning("too large to send, so hosts need their own copy: %s", printable(list_names(large)))
    return data


@contextmanager
def _sending_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise RequestError(f"the files of the job cannot be sent: {error}") from None


def _pack(folder: Path, code: set[str], selection: _Selection) -> bytes:
    """Return an archive of the selected files that do not contain the user's key; empty if there are none."""
    with_keys = _find_files_with_keys(folder, selection.files, code)
    if not (files := selection.files - with_keys):
        return b""
    data = pack(folder, files, selection.excluded | dict.fromkeys(with_keys, "it contains your key"))
    log.warning("sending from %s (%s): %s", folder, size(len(data)), printable(_describe_files(files)))
    return data


def _describe_files(files: set[str]) -> str:
    """Return the names of the files, so that the user can spot one that should stay. Large folders are only counted."""
    entries: list[str] = []
    for top, group in groupby(sorted(files), key=lambda name: name.partition("/")[0]):
        names = [*group]
        entries += names if len(names) <= _MAX_LISTED_IN_FOLDER else [f"{top}/ ({len(names):,} files)"]
    return list_names(entries, _MAX_LISTED)


def _find_files_with_keys(folder: Path, files: set[str], code: set[str]) -> set[str]:
    """Return the files that contain the user's key; raise `RequestError` if the job needs one of them as code."""
    has_key = key_search()
    with_keys = {name for name in files if has_key((folder / name).read_bytes())}
    if needed := with_keys & code:
        raise RequestError(
            f"{min(needed)} contains your key, which every worker could read: remove it from the file, and set "
            "PARAMSERVER_KEY or PARAMSERVER_KEY_FILE in your shell"
        )
    if with_keys:
        log.warning("files that contain your key are not sent: %.300s", ", ".join(sorted(with_keys)))
    return with_keys


def _find_code_files(origins: Sequence[str], folder: Path) -> set[str]:
    """Return the files in the folder that these files or modules consist of, and those that they import."""
    code = set()
    for file in {each.file for origin in origins if origin for each in sources_of(origin, folder).values()}:
        name = _relative_name(folder, file)
        if is_sendable_path(name):
            code.add(name)
        else:
            log.warning("%s is hidden or outside %s, so workers need their own copy of it", file, folder)
    return code


def _relative_name(folder: Path, path: Path) -> str:
    path = Path(os.path.abspath(path))
    return path.relative_to(folder).as_posix() if path.is_relative_to(folder) else ""


def _matching_names(folder: Path, name: str) -> list[str]:
    """Return the files and folders of the project that a name or pattern stands for."""
    name = _relative_name(folder, folder / name)
    matches = [] if os.path.exists(folder / name) else sorted(glob(name, root_dir=folder, recursive=True))
    names = [Path(match).as_posix() for match in matches] or [name]
    return [*filter(is_sendable_path, names)]


def _are_too_large(folder: Path, names: list[str], limit: int) -> bool:
    """Return whether files and folders have more than `limit` bytes in all."""
    sizes = (file.stat().st_size for name in names for file in _files_at(folder / name))
    return any(total > limit for total in accumulate(sizes))


def _files_at(path: Path) -> Iterator[Path]:
    return filter(os.path.isfile, path.rglob("*") if os.path.isdir(path) else [path])


def _choose_files(job: Job, folder: Path, code: set[str]) -> _Selection:
    """Return the first selection that fits the limits: the whole folder, the files that the job names, or its code."""
    # No worker would use a sent copy of the test data, which the client scores, or of a file with an absolute path.
    used = [name for name in names_for_workers(job) if not is_outside_project(name)]
    matches = {name: _matching_names(folder, name) for name in (*used, job.data.file_of("test")) if name}
    named = [each for name in used for each in matches[name]]
    if job.data.sites or job.privacy is not None:
        return _Selection(code, dict.fromkeys(named, "a job with sites or privacy never sends data"))
    large: set[str] = set()
    for name, names in matches.items():
        if _are_too_large(folder, names, MAX_PROJECT_BYTES if name == job.task.start else MAX_FILE_BYTES):
            large.update(names)
    if code and not _is_home(folder):
        whole = _select(folder, code, None, large)
        if not whole.excess:
            return whole
        log.warning("%s. This job takes only the files that it names or imports", whole.excess)
    selection = _select(folder, code, named, large)
    if not selection.excess:
        return selection
    why = f"the data has more than {MAX_PROJECT_FILES} files or {MAX_PROJECT_BYTES // 10**6} MB"
    return _Selection(code, dict.fromkeys(named, why))


def _is_home(folder: Path) -> bool:
    """Return whether a folder is the user's home directory, or contains it."""
    return Path(os.path.expanduser("~")).resolve().is_relative_to(folder)


def _select(folder: Path, code: set[str], only: list[str] | None, large: set[str]) -> _Selection:
    """Select the code, and the other files that may be sent: those in `only`, or all if that is None."""
    reasons = dict(islice(_walk(folder, "", ignored_by_git(folder, only), [], only, large), 2 * MAX_PROJECT_FILES))
    files = code | {name for name, why in reasons.items() if not why}
    sizes = {name: (folder / name).stat().st_size for name in files}
    is_too_many = len(reasons) >= 2 * MAX_PROJECT_FILES or len(sizes) > MAX_PROJECT_FILES
    is_too_large = is_too_many or sum(sizes.values()) > MAX_PROJECT_BYTES
    excluded = {name: why for name, why in reasons.items() if why and name not in code}
    return _Selection(files, excluded, _too_large_message(folder, sizes) if is_too_large else "")


def _too_large_message(folder: Path, sizes: dict[str, int]) -> str:
    total = Counter[str]()
    count = Counter[str]()
    for name, file_size in sizes.items():
        top = "".join(name.partition("/")[:2])
        total[top] += file_size
        count[top] += 1
    exceeded = count if len(sizes) > MAX_PROJECT_FILES else total
    parts = []
    for top, _ in exceeded.most_common(3):
        in_files = f" in {count[top]} files" if count[top] > 1 else ""
        parts.append(f"{top} ({total[top] / 1e6:.1f} MB{in_files})")
    largest = ", ".join(parts)
    return (
        f"{folder} is too large to send: the limit is {MAX_PROJECT_BYTES // 10**6} MB and {MAX_PROJECT_FILES} "
        f"files, and the largest parts are {largest}. List what should stay here in {folder / '.gitignore'}, "
        "which needs no Git"
    )


def _walk(
    folder: Path,
    prefix: str,
    ignored: set[str] | None,
    rules: list[IgnoreRule],
    only: list[str] | None,
    large: set[str],
) -> Iterator[tuple[str, str]]:
    """Yield each name under `prefix` with the reason for excluding it, which is empty if the file is uploaded.

    `rules` come from the .gitignore files of the parent folders. They count if `ignored` is None. `large` has the files
    and folders of data that is too large as a whole.
    """
    if ignored is None:
        rules = rules + read_rules(folder, prefix)
    parts = {name.removeprefix(prefix).partition("/")[0] for name in only or () if name.startswith(prefix)}
    is_whole = only is None or any(prefix.startswith(f"{name}/") for name in only)
    for part in sorted((each.name for each in (folder / prefix).iterdir()) if is_whole else parts):
        name = prefix + part
        path = folder / prefix / part
        if not is_sendable_path(name) or part == "__pycache__" or not os.path.exists(path):
            continue
        is_ignored = is_excluded(rules, name, path.is_dir()) if ignored is None else name in ignored
        why = ".gitignore lists it" if is_ignored else _exclusion_reason(path, folder)
        if not why and name in large:
            why = _TOO_LARGE_REASON
        if why or not path.is_dir():
            yield name, why
        else:
            yield from _walk(folder, f"{name}/", ignored, rules, only, large)


def _exclusion_reason(path: Path, folder: Path) -> str:
    if path.is_symlink() and (path.is_dir() or not path.resolve().is_relative_to(folder)):
        return "it is a link"
    if not os.access(path, os.R_OK) or not (path.is_dir() or path.is_file()):
        return "it cannot be read"
    if path.is_dir():
        return "it holds runs or installed packages" if is_special_folder(path) else ""
    if _may_be_key(path):
        return "it may be a key"
    return _TOO_LARGE_REASON if path.stat().st_size > MAX_FILE_BYTES else ""


def is_special_folder(folder: Path) -> bool:
    """Return whether a folder holds runs, a server's state or a Python environment."""
    if folder.name == "runs":
        return True
    return any(all((folder / name).exists() for name in mark) for mark in _SPECIAL_FOLDER_MARKERS)


def _may_be_key(path: Path) -> bool:
    key_files = key_file().resolve(), old_key_file().resolve()
    return (
        any(fnmatch(path.name.lower().removesuffix(".old"), key) for key in _KEY_NAMES) or path.resolve() in key_files
    )
