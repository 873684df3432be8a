"""Commands for trained models: predict and evaluate."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from paramserver.cli.output import print_json, print_metrics
from paramserver.cli.server_commands import AsJson, open_job_client
from paramserver.system.streams import print_data_as_utf8
from paramserver.training.progress.stderr import transfers_on_stderr
from paramserver.wire.command_line import choose_server
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import DEFAULT_SERVER, SERVER_VARIABLE

_MODEL = typer.Argument(
    metavar="RUN_DIR|JOB",
    help="The run directory, or the directory of a saved model. With --server: the name or id of a job.",
    show_default=False,
)
Base = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="The folder of your project. Permits the code of your own model there, and a job's test data start there.",
        show_default="run no code",
    ),
]
Trust = Annotated[
    bool,
    typer.Option("--trust", help="Run whatever code the model names or holds. Only if you trust its author."),
]


def predict(
    run: Annotated[str, _MODEL],
    data: Annotated[str, typer.Argument(metavar="DATA", help="The new rows, such as new.csv.")],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="Write the predictions to this .csv, .tsv or .parquet file, with a header.",
            show_default="print one line for each row",
        ),
    ] = None,
    copy: Annotated[
        list[str] | None,
        typer.Option(
            metavar="COLUMN",
            help="Copy this column of DATA, such as an id, next to the predictions. Repeat it for several columns.",
            show_default=False,
        ),
    ] = None,
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Give the probability of each class, below a row with the classes.")
    ] = False,
    server: Annotated[
        str | None, typer.Option(metavar="ADDR", help="Get the model from this server.", show_default=False)
    ] = None,
    base: Base = None,
    trust: Trust = False,
) -> None:
    """Predict the label of new rows with a trained model."""
    from paramserver.api.load import load

    with transfers_on_stderr():
        model = load(run, server=server, base=base, trust=trust)
    if out is None:
        print_data_as_utf8()
    count = model.write_predictions(data, out or sys.stdout, copy=copy or (), probabilities=probabilities)
    if out is not None:
        print(f"{out}: {count} predictions")


def evaluate(
    context: typer.Context,
    run: Annotated[str | None, _MODEL] = None,
    data: Annotated[
        str | None, typer.Argument(metavar="DATA", help="Rows with labels, such as test.csv.", show_default=False)
    ] = None,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="ADDR",
            help="Get the model from this server.",
            show_default=f"if no model is named, {SERVER_VARIABLE} or else {DEFAULT_SERVER}",
        ),
    ] = None,
    base: Base = None,
    trust: Trust = False,
    as_json: AsJson = False,
) -> None:
    """Score a trained model on data with labels.

    Without DATA, score a job of a server on its test data; by default the current job.
    """
    from paramserver.api.load import load

    if data is not None and run is not None:
        with transfers_on_stderr():
            model = load(run, server=server, base=base, trust=trust)
        metrics = model.evaluate(data)
    elif trust:
        raise RequestError("--trust needs DATA, because a job's test data could be any file: name them, or use --base")
    elif run is None or server:
        with open_job_client(run or "", choose_server(context, server)) as client:
            metrics = client.evaluate(base=base)
    else:
        raise RequestError(f"give the data to score the model on, as in: paramserver evaluate {run} test.csv")
    if as_json:
        print_json({"metrics": metrics})
    else:
        print_metrics(metrics)
