"""`paramserver bench`: measures the cost of training with workers."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from paramserver.client.cli.output import print_json

bench = typer.Typer(help="Measure the cost of training with workers on this machine.", no_args_is_help=True)


# Without it typer would make `paramserver bench` itself the only command.
@bench.callback()
def _root() -> None:
    pass


@bench.command("round")
def round_(
    size: Annotated[int, typer.Option(help="Number of float32 parameters.")] = 1_000_000,
    workers: Annotated[int, typer.Option(help="Number of worker processes, with one shard each.")] = 2,
    rounds: Annotated[int, typer.Option(help="Number of synchronous rounds.")] = 200,
    servers: Annotated[int, typer.Option(help="Number of server processes that share the parameters.")] = 1,
    transport: Annotated[
        str, typer.Option(help="shm (shared memory), stream (TCP) or auto (shm if possible).")
    ] = "auto",
    wire: Annotated[
        str,
        typer.Option(help="Codec. full: none. bf16, fp16: in both directions. int8: for gradients only."),
    ] = "full",
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Time a synchronous round: push gradients, update the parameters, pull them.

    The time to compute gradients is not included. More workers pay off only if computing a gradient takes longer than a
    round.
    """
    from paramserver.client.bench.rounds import time_rounds
    from paramserver.client.bench.sockets import time_sockets

    found = time_rounds(size, workers, rounds, transport, wire, servers)
    sockets_ms = 1e3 * sorted(time_sockets(size, workers, rounds))[rounds // 2]
    if as_json:
        print_json({"size": size, "workers": workers, "rounds": rounds, **asdict(found), "sockets_ms": sockets_ms})
        return
    print(f"{size:,} parameters, {workers} workers, {transport}, {rounds} rounds")
    print(f"round         median {found.median_ms:.3f} ms, p10 {found.p10_ms:.3f}, p90 {found.p90_ms:.3f}")
    print(f"bare sockets  median {sockets_ms:.3f} ms, float32 over TCP")
    print(f"messages      {found.bytes_pushed:,.0f} bytes pushed and {found.bytes_pulled:,.0f} pulled in a round")
