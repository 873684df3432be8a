"""Writes measurements into the pages of `docs/`."""

from __future__ import annotations

import math
import os
import platform
import re
import subprocess
from collections.abc import Iterable, Sequence
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

ROOT = Path(__file__).parents[1]


def count(text: str) -> int:
    """Parse an option that must be 1 or more, such as the number of runs."""
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def number(value: float) -> str:
    """Return three significant digits, without an exponent."""
    if value and abs(value) < 100:
        digits = max(0, 2 - math.floor(math.log10(abs(value))))
        return f"{value:.{min(digits, 6)}f}"
    return f"{value:,.0f}"


def table(head: Sequence[str], body: Iterable[Sequence[str]]) -> list[str]:
    """Return the lines of a Markdown table."""
    return [f"| {' | '.join(cells)} |" for cells in (head, ["---"] * len(head), *body)]


def write_between(page: Path, name: str, lines: Sequence[str]) -> None:
    """Replace the text between the marks `<!-- NAME -->` and `<!-- /NAME -->` of a page.

    Raises:
        ValueError: if the page does not have these marks exactly once.
    """
    start, end = f"<!-- {name} -->", f"<!-- /{name} -->"
    text = page.read_text(encoding="utf-8")
    new, count = re.subn(f"{start}.*?{end}", lambda _: "\n".join([start, *lines, end]), text, flags=re.DOTALL)
    if count != 1:
        raise ValueError(f"{page} has {count} places marked {start} … {end}; one is expected")
    page.write_text(new, encoding="utf-8")


def environment() -> str:
    """Describe the machine, its load and the measured program in one line."""
    model = re.search(r"^model name\s*: *(.*)$", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    packages = [f"{name} {found}" for name in ("numpy", "grpcio", "protobuf", "numba") if (found := _version(name))]
    command = ["git", "describe", "--always", "--dirty"]
    commit = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8", check=False).stdout.strip()
    return (
        f"{os.cpu_count()} cores of {model[1] if model else platform.machine()}, Python {platform.python_version()}, "
        f"{', '.join(packages)}; commit {commit or 'unknown'}, load average {os.getloadavg()[0]:.1f} before."
    )


def _version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None
