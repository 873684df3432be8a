"""Faults of processes, links and disks. A function whose fault can be repaired returns the repairs."""

from __future__ import annotations

import os
import random
import re
import secrets
import subprocess
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from benchmarks.machines import Machine, Running, Unavailable

Repair = Callable[[], object]

#: The command lines of the processes that a fault can name.
_ROLES = {
    "server": r"paramserver serve|paramserver\.server",
    "worker": r"paramserver work",
    "job": r"worker\.job_process",
    "child": r"processes\.child",
    "client": r"paramserver train",
    "launch": r"paramserver launch",
    "rank": r"python\S* -- \S*train\.py",
    "": "",
}


def processes(machine: Machine, role: str = "") -> list[Running]:
    """Return the live processes of a machine that have a role, without the shells that wait for them."""
    running = (each for each in machine.processes() if each.command.partition(" ")[0] not in ("", "sh", "cat"))
    return [each for each in running if re.search(_ROLES[role], each.command)]


def send(victims: Iterable[Running], number: int) -> None:
    """Send a signal to those processes that still exist."""
    for victim in victims:
        with suppress(ProcessLookupError):
            os.kill(victim.pid, number)


def disturb_link(kind: str, machine: Machine, others: Sequence[Machine]) -> list[Repair]:
    """Begin the fault `cut`, `deaf`, `mute`, `loss` or `hole`."""
    rules: dict[Machine, list[str]] = {each: [] for each in (machine, *others)}
    share = "numgen random mod 100 < 2" if kind == "loss" else ""
    connections = machine.configure("ss -Htn state established") if kind == "hole" else ""
    for other in others:
        for own, port in re.findall(rf":(\d+)\s+\S*{re.escape(other.host)}\]?:(\d+)", connections):
            rules[machine].append(f"ip saddr {other.host} tcp sport {port} tcp dport {own}")
            rules[other].append(f"ip saddr {machine.host} tcp sport {own} tcp dport {port}")
        if kind in ("cut", "loss", "deaf"):
            rules[machine].append(f"ip saddr {other.host} {share}")
        if kind in ("cut", "loss", "mute"):
            rules[other].append(f"ip saddr {machine.host} {share}")
    return [_drop(*each) for each in rules.items()]


def _drop(machine: Machine, rules: Sequence[str]) -> Repair:
    """Drop packets when they arrive, so that their sender sees no error."""
    table, body = f"ip t{secrets.token_hex(4)}", "".join(f"{rule} drop; " for rule in rules)
    machine.configure(f"nft 'table {table} {{ chain c {{ type filter hook input priority 0; {body}}}; }}'")

    def repair() -> None:
        # The table is gone if the machine has lost power.
        with suppress(Unavailable):
            machine.configure(f"nft delete table {table}")

    return repair


def mount_disk(folder: Path) -> None:
    """Make a folder a small disk. This process needs its own mount namespace, with which the disk ends."""
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m,mode=700", "none", folder], check=True)


def fill(disk: Path) -> Repair:
    """Use up all space of a disk."""
    filler = disk / "filler"
    with suppress(OSError), filler.open("ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    return partial(filler.unlink, missing_ok=True)


def damage_state(kind: str, disk: Path, rng: random.Random) -> str:
    """Flip a bit of the newest saved state on a disk, or truncate it. Return what was done."""
    for _ in range(10):
        # The server may replace the file at any time.
        with suppress(FileNotFoundError):
            files = [*disk.glob("**/state/**/*.safetensors")]
            if not files:
                break
            newest = max(files, key=lambda each: each.stat().st_mtime)
            with newest.open("r+b") as file:
                content = file.read()
                file.seek(place := rng.randrange(len(content)))
                if kind == "flip":
                    file.write(bytes([content[place] ^ 1 << rng.randrange(8)]))
                else:
                    file.truncate()
            return f"damaged {str(newest.relative_to(disk))[:60]} at byte {place} of {len(content)}"
    return "there is no saved state to damage"
