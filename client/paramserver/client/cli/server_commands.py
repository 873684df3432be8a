"""Commands for a running server, such as status and stop, and for a finished run: log and verify."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from paramserver.client.cli.output import print_json, print_status
from paramserver.client.connection.client import Client, user_and_host
from paramserver.client.progress.status import summary
from paramserver.client.progress.terminal import progress_on_stderr
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.transport.address import DEFAULT_SERVER

Server = Annotated[str, typer.Option(metavar="ADDR", help="Address of the server: host:port, unix:PATH or @FILE.")]
Timeout = Annotated[float, typer.Option(metavar="S", help="Seconds to wait if the server does not answer.")]
AsJson = Annotated[bool, typer.Option("--json", help="Print the result as one JSON object.")]

TIMEOUT_S = 10.0


def register(app: typer.Typer) -> None:
    """Add these commands."""
    for command in (status, watch, export, checkpoint, stop):
        app.command()(command)
    app.command("set")(set_policy)
    app.command("log")(log_)
    app.command()(verify)


def log_(
    version: Annotated[int, typer.Option(help="Version of the parameters, 1 or higher.")],
    run: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Read this run directory or state directory instead of asking a server."),
    ] = None,
    server: Server = DEFAULT_SERVER,
    recompute: Annotated[
        bool, typer.Option("--hash", help="With --run: recompute the hash of the parameters if it was not recorded.")
    ] = False,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Show which gradients made a version of the parameters."""
    from paramserver.client.verify import hash_of, read_origin

    if run is not None:
        origin = read_origin(run, version)
        if recompute and not origin.theta_sha256:
            origin = origin._replace(theta_sha256=hash_of(run, version))
    else:
        if recompute:
            raise RequestError("--hash needs --run, because a server does not recompute versions")
        with Client(server, timeout) as client:
            origin = client.origin(version)
    if as_json:
        rows = [gradient._asdict() for gradient in origin.gradients]
        print_json({"version": version, "theta_sha256": origin.theta_sha256 or None, "gradients": rows})
        return
    print(f"version {version}: {len(origin.gradients)} gradients")
    for each in origin.gradients:
        print(
            f"  shard {each.shard}, step {each.step} by {each.worker}: {each.samples} samples, loss {each.loss:.6g}, "
            f"computed at version {each.computed_at}"
        )
    print(f"θ sha256 {origin.theta_sha256 or 'not recorded; --run DIR --hash recomputes it'}")


def verify(
    run: Annotated[Path, typer.Argument(metavar="RUN_DIR", help="A run directory or a state directory.")],
    start: Annotated[
        int,
        typer.Option("--from", metavar="VERSION", help="Start at the snapshot of this version. 0: from the beginning."),
    ] = 0,
    base: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Directory that relative paths in the job start from.", show_default="as in the run"
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Recompute a run and compare it with the recorded losses and hashes.

    The exit status is 1 if they differ.
    """
    from paramserver.client.verify import verify as recompute

    found = recompute(run, base, start)
    if as_json:
        print_json(asdict(found))
    else:
        print(f"{'SAME' if found.same else 'DIFFERENT'}: {found.reason}")
        print(f"{found.losses} losses and {found.hashes} hashes compared")
        print(f"θ sha256 {found.theta_sha256}")
    if not found.same:
        raise typer.Exit(1)


def status(server: Server = DEFAULT_SERVER, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Show the job and the workers of a server."""
    with Client(server, timeout) as client:
        reply = client.status()
    if as_json:
        print_json(summary(reply))
    else:
        print_status(reply, server)


def watch(server: Server = DEFAULT_SERVER, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Show the progress of the job until it ends.

    The exit status is 1 if the job failed or was stopped.
    """
    last = pb.StatusResponse()
    with Client(server, timeout) as client, progress_on_stderr(server) as progress:
        try:
            for update in client.watch():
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


def export(
    out: Annotated[
        Path, typer.Option(metavar="PATH", help="The output file, with the extension .npz or .safetensors.")
    ],
    server: Server = DEFAULT_SERVER,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Write the parameters to a file: the current ones or, with data.validation, those with the best validation score.

    If the job sets data.standardize, the mean and deviation of each feature are written to NAME.scaling.npz.
    """
    from paramserver.client.results.files import check_format, write_theta
    from paramserver.client.results.training_data import TrainingData, write_scaling
    from paramserver.wire.fingerprint import theta_sha256

    check_format(out)
    with Client(server, timeout) as client:
        theta, version = client.pull(best=True)
        status = client.status()
        data = TrainingData.of(status)
        epoch = status.best.epoch if status.HasField("best") and status.best.version == version else None
    write_theta(out, theta)
    scaling = out.with_name(f"{out.stem}.scaling.npz")
    is_scaled = write_scaling(scaling, data)
    found = {
        "out": str(out),
        "version": version,
        "epoch": epoch,
        "parameters": sum(values.size for values in theta.values()),
        "theta_sha256": theta_sha256(theta),
        "scaling": str(scaling) if is_scaled else None,
    }
    if as_json:
        print_json(found)
    else:
        whence = "" if epoch is None else f" (after epoch {epoch:.4g}, with the best validation score)"
        print(f"{out}: version {version}{whence}, {found['parameters']} parameters in {len(theta)} tensors")
        print(f"θ sha256 {found['theta_sha256']}")
        if is_scaled:
            print(f"{scaling}: mean and deviation of each feature")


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
    quorum: Annotated[int | None, typer.Option(hidden=True)] = None,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Change the mode or the limits of the running job. Options that you leave out keep their values."""
    with Client(server, timeout) as client:
        train = client.set_policy(
            mode, backup_workers=backup_workers, staleness=staleness, max_delay=max_delay, quorum=quorum
        ).train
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
        version = client.stop(f"stopped by {user_and_host()} from the command line")
    if as_json:
        print_json({"version": version})
    else:
        print(f"stopped; the parameters have version {version}")
