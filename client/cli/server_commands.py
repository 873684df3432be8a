"""Commands for a running server, such as status and stop."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from paramserver.client.cli.output import print_json, print_status
from paramserver.client.connection.client import Client, Update
from paramserver.client.connection.status import Status
from paramserver.client.progress.status import is_loop, summary
from paramserver.client.progress.terminal import progress_on_stderr
from paramserver.wire.errors import JobFailed, JobLost, NotReady
from paramserver.wire.transport.address import DEFAULT_SERVER

Server = Annotated[str, typer.Option(metavar="ADDR", help="Address of the server: host:port, unix:PATH or @FILE.")]
Timeout = Annotated[float, typer.Option(metavar="S", help="Seconds to wait if the server does not answer.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]

TIMEOUT_S = 10.0


def status(server: Server = DEFAULT_SERVER, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Show the job and the workers of a server."""
    with Client(server, timeout) as client:
        reply = client.status()
    if as_json:
        print_json(summary(reply))
    else:
        print_status(reply, server)


def watch(
    server: Server = DEFAULT_SERVER,
    timeout: Annotated[
        float | None,
        typer.Option(
            metavar="S",
            help="Seconds to wait if the server does not answer.",
            show_default=f"{TIMEOUT_S:g} at the start, then {Client.absent_s:g}",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Show the progress of the job until it ends.

    The exit status is 1 if the job failed or was stopped.
    """
    last = Status()
    with Client(server, TIMEOUT_S if timeout is None else timeout) as client, progress_on_stderr(server) as progress:
        if timeout is not None:
            client.absent_s = timeout
        try:
            for update in _updates(client):
                progress(update)
                last = update.status
        except KeyboardInterrupt as error:
            error.add_note(f"the job continues; follow it again with: paramserver watch --server {server}")
            raise
    if as_json:
        print_json(summary(last))
    else:
        print_status(last)
    if last.state != "done":
        raise JobFailed(f"the job was {last.state}: {last.reason}" if last.state == "stopped" else last.reason)


def _updates(client: Client) -> Iterator[Update]:
    """Yield the updates of the job. A user's loop continues in a new job if its server was restarted."""
    last, deadline = Status(), 0.0
    while True:
        try:
            for update in client.watch():
                last, deadline = update.status, 0.0
                yield update
            return
        except (JobLost, NotReady):
            deadline = deadline or time.monotonic() + client.absent_s
            if not is_loop(last) or time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def export(
    out: Annotated[
        Path, typer.Option(metavar="PATH", help="The output file, with the extension .npz or .safetensors.")
    ],
    server: Server = DEFAULT_SERVER,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Write the parameters to a file: the current ones or, with data.validation, those with the best validation score.

    The parameters of a built-in linear model apply to the data as it is. If another model was trained on standardised
    data, the means and deviations are written to NAME.scaling.npz.
    """
    from paramserver.tabular.saved_model import check_format, write_theta
    from paramserver.tabular.training_data import scaling_for_export
    from paramserver.wire.tensors.layout import theta_sha256

    check_format(out)
    with Client(server, timeout) as client:
        theta, version = client.pull(best=True)
        status = client.status()
        epoch = status.best.epoch if status.HasField("best") and status.best.version == version else None
    write_theta(out, theta)
    scaling = out.with_name(f"{out.stem}.scaling.npz")
    if needed := scaling_for_export(status):
        write_theta(scaling, needed)
    found = {
        "out": str(out),
        "version": version,
        "epoch": epoch,
        "parameters": sum(values.size for values in theta.values()),
        "theta_sha256": theta_sha256(theta),
        "scaling": str(scaling) if needed else None,
    }
    if as_json:
        print_json(found)
    else:
        whence = "" if epoch is None else f" (after epoch {epoch:.4g}, with the best validation score)"
        print(f"{out}: version {version}{whence}, {found['parameters']} parameters in {len(theta)} tensors")
        print(f"θ sha256 {found['theta_sha256']}")
        if needed:
            print(f"{scaling}: {', '.join(needed)}")


def set_policy(
    server: Server = DEFAULT_SERVER,
    mode: Annotated[str | None, typer.Option(metavar="MODE", help="sync, async or ssp.")] = None,
    backup_workers: Annotated[
        int | None, typer.Option(help="sync: number of slowest shards that a round does not wait for.")
    ] = None,
    staleness: Annotated[
        int | None, typer.Option(help="ssp: maximum number of steps between the fastest and the slowest shard.")
    ] = None,
    max_delay: Annotated[
        int | None, typer.Option(help="async, ssp: maximum age of a gradient in versions. 0: no limit.")
    ] = None,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Change the mode or the limits of the running job. Options that you leave out keep their values."""
    with Client(server, timeout) as client:
        train = client.set_policy(mode, backup_workers=backup_workers, staleness=staleness, max_delay=max_delay).train
    policy = train.model_dump(include={"mode", "backup_workers", "staleness", "max_delay"})
    if as_json:
        print_json(policy)
    else:
        print(", ".join(f"{name} = {value}" for name, value in policy.items()))


def checkpoint(server: Server = DEFAULT_SERVER, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Make the server write a snapshot of the job now."""
    with Client(server, timeout) as client:
        found = client.checkpoint()
    if as_json:
        print_json(found._asdict())
    else:
        print(f"{found.file}: version {found.version}")
        print(f"θ sha256 {found.theta_sha256 or '–'}")


def stop(server: Server = DEFAULT_SERVER, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Stop the running job. Its parameters can still be exported."""
    with Client(server, timeout) as client:
        version = client.stop()
    if as_json:
        print_json({"version": version})
    else:
        print(f"stopped; the parameters have version {version}")
