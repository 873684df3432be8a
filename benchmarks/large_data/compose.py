"""Runs the project's Compose file with memory limits and an S3 server, and reads the counters of its containers."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.large_data.table import MB
from benchmarks.page import ROOT

FILES = ("docker-compose.yml", "examples/s3/compose.yml", "benchmarks/large_data/compose.yml")
BUCKET = "tables"

UPLOAD = f"""
import os
from pyarrow import fs

endpoint = os.environ["AWS_ENDPOINT_URL"]
store = fs.S3FileSystem(endpoint_override=endpoint, allow_bucket_creation=True, request_timeout=60)
store.create_dir("{BUCKET}")
fs.copy_files("/data", "{BUCKET}", destination_filesystem=store, use_threads=False)
"""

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
        folder: gets the subfolders `data` for the bucket's files, `job` for `job.toml`, and `runs`.
        weed: the SeaweedFS executable. It is linked statically, so it runs in the project's image.
        memory_mb: the limit for each worker, the server and the client.
    """

    def __init__(self, folder: Path, weed: Path, memory_mb: int) -> None:
        self.folder = folder
        for name in ("data", "job", "runs"):
            (folder / name).mkdir()
        self._name = f"paramserver-benchmark-{secrets.token_hex(4)}"
        self._started: list[subprocess.Popen[bytes]] = []
        self._variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
        self._variables |= {
            "COMPOSE_PROJECT_NAME": self._name,
            "COMPOSE_FILE": os.pathsep.join(FILES),
            # Ignore the user's .env file.
            "COMPOSE_ENV_FILES": os.devnull,
            "EXTRAS": "sklearn",
            "FOLDER": str(folder / "job"),
            "JOB": "job.toml",
            "SCRATCH": str(folder),
            "WEED": str(weed),
            "MEMORY_BYTES": str(memory_mb * MB),
            "DATA_URL": f"s3://{BUCKET}",
            "AWS_ENDPOINT_URL": "http://s3:8333",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": secrets.token_hex(8),
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
        }

    def __exit__(self, *_: object) -> None:
        for process in self._started:
            process.kill()
            process.wait()
        self.docker("compose down --volumes --remove-orphans --timeout 0")
        self.docker("image rm --force", self._name)

    def docker(self, words: str, *arguments: str) -> str:
        """Run a Docker command and return its output. Raise `RuntimeError` if it fails."""
        command = ["docker", *words.split(), *arguments]
        result = subprocess.run(
            command, cwd=ROOT, env=self._variables, input="", capture_output=True, encoding="utf-8", check=False
        )
        if result.returncode:
            raise RuntimeError(f"`docker {words}` has failed:\n{result.stdout[-3000:]}{result.stderr[-3000:]}")
        return result.stdout.strip()

    def start(self, words: str, *arguments: str, output: Path | None = None) -> subprocess.Popen[bytes]:
        """Start a Docker command that writes to the file `output`, or else to the terminal."""
        command = ["docker", *words.split(), *arguments]
        file = output.open("wb") if output else None
        process = subprocess.Popen(command, cwd=ROOT, env=self._variables, stdin=subprocess.DEVNULL, stdout=file)
        if file:
            file.close()
        self._started.append(process)
        return process

    def fill_bucket(self) -> None:
        """Start the S3 server, and upload the folder `data`."""
        self.docker("compose up --detach --wait s3")
        self.docker("compose exec -T s3 python -c", UPLOAD)

    def can_allocate(self, megabytes: float) -> bool:
        """Return whether a process in a worker's container survives filling this much memory."""
        program = f"b'x' * {int(megabytes * MB)}"
        return self.start("compose --progress quiet run --rm -T --no-deps worker python -c", program).wait() == 0

    def status(self) -> Any:
        """Return the server's status."""
        return json.loads(self.docker("compose exec -T server paramserver status --json"))

    def watch(self, container: str) -> None:
        """Record the counters of a container until it ends."""
        # The processes run as this user, and nobody else may see how much they have read.
        owner = (ROOT / "docker-compose.yml").stat()
        command = f"exec --user {owner.st_uid}:{owner.st_gid} {container} sh -c"
        self.start(command, PRINT_COUNTERS, output=self.folder / container)

    def usage(self, container: str) -> Usage:
        """Return what a watched container has used so far."""
        return parse_usage((self.folder / container).read_text(encoding="utf-8"))

    def reset(self) -> None:
        """Remove the workers with their caches, and the server with its state. The bucket stays."""
        self.docker("compose kill server worker")
        self.docker("compose rm --stop --force --volumes server worker worker-key")
        self.docker("volume rm", f"{self._name}_state")
