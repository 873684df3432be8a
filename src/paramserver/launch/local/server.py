"""`python -m paramserver.launch.local.server`: the server process, which can also load user-defined methods.

`paramserver.server` alone has only built-in methods: user code is loaded by the package `models`, which the server
package must not import.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

from paramserver.server.command import serve
from paramserver.wire.command_line import run_command
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import Loader
from paramserver.wire.job.schema import Job


def make_loader(base: Path, is_unrestricted: bool) -> Loader:
    """Return the function with which the server loads the methods of a job from a folder."""

    def load(job: Job, name: str) -> Any:
        # Imported late, because most jobs need none of this.
        from paramserver.models.loading.access import Access, Trust
        from paramserver.models.loading.error_text import redact_errors
        from paramserver.models.loading.missing_files import is_about_missing_file
        from paramserver.models.loading.model_names import method_loader

        access = Access(base, Trust.ALL if is_unrestricted else Trust.BASE, process="server")
        try:
            with redact_errors(access.is_restricted):
                return method_loader(access)(job, name)
        except JobError as error:
            if is_unrestricted or not is_about_missing_file(error):
                raise
            raise JobError(
                f"{error}\nThe server on {socket.gethostname()} needs this code, and never runs the files that are "
                f"sent with a job. Copy it to the same place below the server's --base, {base}"
            ) from None

    return load


if __name__ == "__main__":
    run_command(serve, obj=make_loader)
