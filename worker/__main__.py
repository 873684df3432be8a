"""`python -m paramserver.worker`: the worker, which starts new processes for each job."""

from __future__ import annotations

import logging
import sys
from collections.abc import Sequence

from paramserver.system.signals import ENDING, exit_now, handle
from paramserver.wire.errors import ParamserverError, exit_status
from paramserver.wire.logs import report_error
from paramserver.worker.options import new_name, set_up
from paramserver.worker.supervision import CommandLine, WorkerSupervisor

log = logging.getLogger(__name__)


def main(argv: Sequence[str] | None = None) -> int:
    """Run a worker until a signal stops it; return the exit status."""
    arguments, access = set_up(argv)
    if access.is_restricted:
        access.warn_of_wide_base()
    if arguments.insecure:
        log.warning("--insecure: any server that answers at %s can decide what this worker runs", arguments.server)
    command_line = CommandLine(
        tuple(sys.argv[1:] if argv is None else argv),
        accepts_code=arguments.accept_code,
        is_site=bool(arguments.site),
        has_shards=bool(arguments.shards),
        once=arguments.once,
    )
    worker = WorkerSupervisor(
        arguments.server,
        new_name() if arguments.name is None else arguments.name,
        access,
        arguments.processes,
        is_automatic=arguments.is_automatic,
        restarts=arguments.restarts,
        command_line=command_line,
    )
    for number in ENDING:
        handle(number, lambda *_: worker.stop())
    try:
        return worker.run()
    except ParamserverError as error:
        report_error(str(error))
        return exit_status(error)


if __name__ == "__main__":
    exit_now(main())
