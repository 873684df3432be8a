"""`python -m paramserver.client.local.server`: the server process, which can also load user-defined methods.

`paramserver.server` alone has only built-in methods: user code is loaded by the package `data`, which the server
package must not import.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path

from paramserver.server.__main__ import main as run_server
from paramserver.wire.job import Job
from paramserver.wire.signals import exit_now


def main(argv: Sequence[str] | None = None) -> int:
    """Run a server until a signal stops it; return the exit status."""
    return run_server(argv, _loader)


def _loader(base: Path, is_unrestricted: bool) -> Callable[[Job], None]:
    """Return the function with which the server loads the methods of a job from a folder."""

    def load(job: Job) -> None:
        # Imported late, because most jobs need none of this.
        from paramserver.data.user.access import Access, restricted
        from paramserver.worker.methods import load_own_methods

        with nullcontext() if is_unrestricted else restricted(Access(base, process="server")):
            load_own_methods(job, base)

    return load


if __name__ == "__main__":
    exit_now(main())
