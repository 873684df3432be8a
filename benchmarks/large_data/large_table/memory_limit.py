"""Hard memory limits, through control groups of version 1 or 2 below the group of this process."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

_MOUNT = Path("/sys/fs/cgroup")


class CannotLimit(Exception):
    """This process may not create control groups with a memory limit."""


@contextmanager
def memory_groups(count: int) -> Iterator[list[Path]]:
    """Create control groups, and remove them afterwards. Their processes must have ended by then.

    Raises:
        CannotLimit: if the rights are missing.
    """
    with ExitStack() as stack:
        try:
            parent = _own_group()
            if (parent / "cgroup.subtree_control").exists():
                _enable_controller(stack, parent)
            groups = [_create(stack, parent, f"server{number}") for number in range(count)]
        except OSError as error:
            raise CannotLimit(
                f"--memory-limit cannot create control groups ({error}). With version 1 of control groups, run it as "
                "root. With version 2, run it alone in a group: systemd-run --user --scope -p Delegate=yes COMMAND"
            ) from None
        yield groups


def join_group(group: Path, pid: int) -> None:
    """Move a process into a group."""
    _write(group / "cgroup.procs", pid)


def set_limit(group: Path, nbytes: int) -> None:
    """Limit the memory of a group, which includes the cache of its files, and keep it out of the swap space."""
    if (group / "memory.max").exists():
        _write(group / "memory.max", nbytes)
        if (group / "memory.swap.max").exists():
            _write(group / "memory.swap.max", 0)
    else:
        _write(group / "memory.limit_in_bytes", nbytes)
        _write(group / "memory.swappiness", 0)


def _own_group() -> Path:
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines()]
    paths = {controller: path.lstrip("/") for _, names, path in lines for controller in names.split(",")}
    if "memory" in paths:
        return _MOUNT / "memory" / paths["memory"]
    if "" not in paths or not (_MOUNT / "cgroup.controllers").exists():
        raise FileNotFoundError("no memory controller is mounted")
    return _MOUNT / paths[""]


def _enable_controller(stack: ExitStack, parent: Path) -> None:
    """Let the children of a version 2 group have limits. The group itself must then be without processes."""
    control = parent / "cgroup.subtree_control"
    if "memory" in control.read_text(encoding="utf-8").split():
        return
    join_group(_create(stack, parent, "benchmark"), os.getpid())
    stack.callback(join_group, parent, os.getpid())
    _write(control, "+memory")
    stack.callback(_write, control, "-memory")


def _create(stack: ExitStack, parent: Path, name: str) -> Path:
    group = parent / f"large-table-{os.getpid()}-{name}"
    group.mkdir()
    stack.callback(group.rmdir)
    return group


def _write(file: Path, value: object) -> None:
    file.write_text(str(value), encoding="utf-8")
