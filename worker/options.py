"""The options of a worker and of its job process. This module loads neither numpy nor typer."""

from __future__ import annotations

import json
import math
import os
import socket
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Self

from paramserver.system.supervisor import MAX_RESTARTS
from paramserver.wire.logs import log_to_stderr
from paramserver.wire.security.keys import FILE_VARIABLE

if TYPE_CHECKING:
    from paramserver.models.loading.access import Access


class TransportChoice(StrEnum):
    """How a worker exchanges tensors with the server."""

    AUTO = "auto"
    SHM = "shm"
    STREAM = "stream"
    GRPC = "grpc"


TRANSPORTS = tuple(choice.value for choice in TransportChoice)


def new_name() -> str:
    """Return a unique worker name: HOST-PID and a random number.

    The random number is needed because containers can share both a host name and process ids.
    """
    return f"{socket.gethostname()}-{os.getpid()}-{os.urandom(3).hex()}"


@dataclass(frozen=True)
class WorkerOptions:
    """The checked options of a worker. A job process gets them as JSON.

    A job process changes its working directory, so it needs absolute paths.
    """

    #: The addresses of the servers, separated by commas, or `@FILE`.
    server: str
    name: str
    #: The directory with the models and the data.
    base: str
    #: The name of the worker's site; empty if it has no data of its own.
    site: str = ""
    #: The shards that the worker may compute; empty for any.
    shards: Sequence[int] = ()
    processes: int = 1
    #: Maximum number of restarts of the job process.
    restarts: int = MAX_RESTARTS
    #: Whether jobs may run any code and read any file.
    is_unrestricted: bool = False
    #: Whether the worker runs the code that is sent with a job.
    accepts_code: bool = False
    allowed_modules: Sequence[str] = ()
    allowed_paths: Sequence[str] = ()
    connect_timeout_s: float = math.inf
    #: Whether the worker ends after its first job.
    once: bool = False
    transport: str = "auto"
    log_format: str = "text"
    #: Whether a `WorkerSupervisor` has started the job process, and replaces it after its job.
    is_supervised: bool = False

    @property
    def access(self) -> Access:
        """The code and the data that jobs may use."""
        # Imported here, because the worker of a program loads no code.
        from paramserver.models.loading.access import Access, Trust

        trust = Trust.ALL if self.is_unrestricted else Trust.BASE
        folders = tuple(map(Path, self.allowed_paths))
        return Access(Path(self.base), trust, tuple(self.allowed_modules), folders, shows_errors=not self.site)

    def to_json(self) -> str:
        """Return the only argument of a job process."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Read what `to_json` has returned."""
        return cls(**json.loads(text))


def set_up_process(options: WorkerOptions) -> None:
    """Start the log, and make the path of the key file independent of the working directory."""
    if os.environ.get(FILE_VARIABLE):
        os.environ[FILE_VARIABLE] = os.path.abspath(os.environ[FILE_VARIABLE])
    log_to_stderr(options.log_format)
