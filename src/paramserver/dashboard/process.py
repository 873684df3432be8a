"""Starts the dashboard of a run as a process of its own. This module does not import Bokeh."""

from __future__ import annotations

import logging
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec

from paramserver.launch.local.processes import START_TIMEOUT_S, STOP_GRACE_S
from paramserver.system.supervisor import LocalProcess
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.errors import RequestError
from paramserver.wire.security.keys import run_key_for
from paramserver.wire.transport.address import Server, addresses_of

log = logging.getLogger(__name__)

_POLL_INTERVAL_S = 0.02


def check_installed() -> None:
    """Check that the extra `dashboard` is installed.

    Raises:
        RequestError: if it is not.
    """
    if find_spec("bokeh") is None:
        raise RequestError("the dashboard needs Bokeh, which is missing: pip install 'paramserver[dashboard]'")


def check_can_show(workers: int | None) -> None:
    """Check that a run with this number of local workers can have a dashboard.

    Raises:
        RequestError: if it cannot.
    """
    check_installed()
    if workers == 0:
        raise RequestError(
            "the dashboard shows a server and its workers, but workers is 0, which trains without them: set workers "
            "to 1 or more, or leave it out"
        )


@contextmanager
def run_dashboard(server: Server) -> Iterator[str]:
    """Run the dashboard of a server on a free port of this machine, and log and yield its link.

    Raises:
        RequestError: if the dashboard does not start.
    """
    # Resolve the address now, because a callable cannot be passed to the child process.
    server = server if isinstance(server, str) else addresses_of(server)[0]
    folder = TemporaryFolder()
    file = folder.path / "address"
    arguments = "dashboard", "--server", server, "--listen", "127.0.0.1:0", "--address-file", str(file)
    child = LocalProcess("dashboard", folder.path, "paramserver.cli", *arguments, key=run_key_for(server))
    try:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not file.exists():
            if not child.alive:
                raise RequestError(child.exit_report())
            if time.monotonic() > deadline:
                raise RequestError(f"the dashboard has not started within {START_TIMEOUT_S:g} s; train without it")
            time.sleep(_POLL_INTERVAL_S)
        link = file.read_text(encoding="utf-8")
        log.warning("the dashboard is at %s until the run ends", link)
        yield link
    finally:
        child.process.terminate()
        try:
            with suppress(subprocess.TimeoutExpired):
                child.process.wait(STOP_GRACE_S)
        finally:
            child.process.kill()
            child.process.wait()
            folder.remove()
