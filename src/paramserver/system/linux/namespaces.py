"""Identifiers that tell machines and containers apart."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def boot_id() -> str:
    """Return an identifier that all containers of this machine share until it reboots; empty if there is none."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="utf-8").strip()
    return ""


def namespace(kind: str) -> str:
    """Return the identifier of this process's namespace of a kind, such as `net`; empty if there is none."""
    with suppress(OSError):
        return os.readlink(f"/proc/self/ns/{kind}")
    return ""
