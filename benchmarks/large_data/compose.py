"""Runs the project's Compose file with memory limits, and reads the counters of its containers."""

from __future__ import annotations

import os
import re
import secrets
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple

from benchmarks.large_data.table import MB
from benchmarks.page import ROOT, table

SAMPLE_EVERY_S = 0.5
#: Prints a container's counters until it ends. The first `grep` is for cgroup v2, and the second for v1.
PRINT_COUNTERS = f"""
cd /sys/fs/cgroup
while true; do
    grep -s '' memory.peak memory.stat memory.events
    grep -s '' memory/memory.max_usage_in_bytes memory/memory.stat memory/memory.oom_control
    grep -sh ^read_bytes /proc/[0-9]*/io | awk '{{ sum += $2 }} END {{ printf "read_bytes:%.0f\\n", sum }}'
    sleep {SAMPLE_EVERY_S}
done
"""


class Usage(NamedTuple):
    """What a container has used. A figure is None if the kernel does not report it."""

    #: Includes cached pages of files, which the kernel drops at the limit.
    peak_bytes: int | None
    #: The largest sample.
    private_bytes: int | None
    disk_read_bytes: int | None
    oom_kills: int | None


def parse_usage(counters: str) -> Usage:
    """Return the largest values in the output of `PRINT_COUNTERS`."""

    def largest(*prefixes: str) -> int | None:
        values = re.findall(rf"(?:{'|'.join(prefixes)})(\d+)", counters)
        return max(map(int, values), default=None)

    return Usage(
        peak_bytes=largest("peak:", "max_usage_in_bytes:"),
        private_bytes=largest(":anon ", ":rss "),
        disk_read_bytes=largest("read_bytes:"),
        oom_kills=largest(":oom_kill "),
    )


class Compose(AbstractContextManager["Compose"]):
    """A Compose project with a name of its own. Its containers, volumes and image are removed at the end.

    Args:
        folder: gets the subfolder `job` for job files.
        files: the Compose files, relative to the repository.
        memory_mb: the value of the files' memory limit.
        variables: further variables for these files.
    """

    def __init__(self, folder: Path, files: Sequence[str], memory_mb: int, variables: Mapping[str, str]) -> None:
        self.folder = folder
        (folder / "job").mkdir()
        self.name = f"paramserver-benchmark-{secrets.token_hex(4)}"
        self._started: list[subprocess.Popen[bytes]] = []
        #: The environment of Docker commands.
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        self.variables |= {
            "COMPOSE_PROJECT_NAME": self.name,
            "COMPOSE_FILE": os.pathsep.join(files),
            # Ignore the user's .env file.
            "COMPOSE_ENV_FILES": os.devnull,
            "FOLDER": str(folder / "job"),
            "JOB": "job.toml",
            "MEMORY_BYTES": str(memory_mb * MB),
            **variables,
        }

    def __exit__(self, *_: object) -> None:
        for process in self._started:
            process.kill()
            process.wait()
        self.docker("compose down --volumes --remove-orphans --timeout 0")
        self.docker("image rm --force", self.name)

    def docker(self, words: str, *arguments: str) -> str:
        """Run a Docker command and return its output. Raise `RuntimeError` if it fails."""
        command = ["docker", *words.split(), *arguments]
        result = subprocess.run(
            command, cwd=ROOT, env=self.variables, input="", capture_output=True, encoding="utf-8", check=False
        )
        if result.returncode:
            raise RuntimeError(f"`docker {words}` has failed:\n{result.stdout[-3000:]}{result.stderr[-3000:]}")
        return result.stdout.strip()

    def start(self, words: str, *arguments: str, output: Path | None = None) -> subprocess.Popen[bytes]:
        """Start a Docker command that writes to the file `output`, or else to the terminal."""
        command = ["docker", *words.split(), *arguments]
        file = output.open("wb") if output else None
        process = subprocess.Popen(command, cwd=ROOT, env=self.variables, stdin=subprocess.DEVNULL, stdout=file)
        if file:
            file.close()
        self._started.append(process)
        return process

    def can_allocate(self, service: str, megabytes: float) -> bool:
        """Return whether a process in a service's container survives filling this much memory."""
        program = f"b'x' * {int(megabytes * MB)}"
        return self.start(f"compose --progress quiet run --rm -T --no-deps {service} python -c", program).wait() == 0

    def watch(self, container: str) -> None:
        """Record the counters of a container until it ends."""
        # The entry point switches to the user of the processes. Nobody else may see how much they have read.
        command = f"exec {container} docker-entrypoint.sh sh -c"
        self.start(command, PRINT_COUNTERS, output=self.folder / container)

    def usage(self, container: str) -> Usage:
        """Return what a watched container has used so far."""
        return parse_usage((self.folder / container).read_text(encoding="utf-8"))


def check_limit(compose: Compose, service: str, memory_mb: int) -> None:
    """Exit unless a service's container allows less memory than its limit, and refuses more."""
    below_mb = 0.9 * memory_mb
    above_mb = 1.02 * memory_mb
    if not compose.can_allocate(service, below_mb):
        raise SystemExit(f"FAIL: a {service} cannot use {below_mb:.0f} MB, although its limit is {memory_mb} MB")
    if compose.can_allocate(service, above_mb):
        raise SystemExit(
            f"FAIL: Docker does not enforce the limit of {memory_mb} MB: see the warnings of `docker info`"
        )
    print(f"The limit is enforced: a {service} can fill {below_mb:.0f} MB, but not {above_mb:.0f} MB.", flush=True)


def print_usages(usages: Mapping[str, Usage]) -> None:
    """Print a table with a row for each container."""
    rows = []
    for name, usage in usages.items():
        sizes = (usage.private_bytes, usage.peak_bytes, usage.disk_read_bytes)
        cells = ["unknown" if size is None else f"{size / MB:,.0f}" for size in sizes]
        rows.append([name, *cells, str(usage.oom_kills)])
    head = ["container", "peak private MB", "with cached files", "MB read from disk", "out-of-memory kills"]
    print("\n".join(table(head, rows)), flush=True)
