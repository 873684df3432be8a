"""Commands for trained models: predict and evaluate."""

from __future__ import annotations

import csv
import io
from pathlib import Path
from typing import Annotated

import typer

from paramserver.client.cli.output import print_json, print_metrics
from paramserver.client.cli.server_commands import TIMEOUT_S, AsJson, Server, Timeout
from paramserver.client.connection.client import Client
from paramserver.wire.errors import RequestError
from paramserver.wire.system.new_files import atomically
from paramserver.wire.transport.address import DEFAULT_SERVER


def predict(
    run: Annotated[
        Path, typer.Argument(metavar="RUN_DIR", help="The run directory, or the directory of a saved model.")
    ],
    data: Annotated[str, typer.Argument(metavar="DATA", help="The new rows, such as new.csv.")],
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="Write the predictions to this csv file, with a header.",
            show_default="print one line for each row",
        ),
    ] = None,
    probabilities: Annotated[
        bool, typer.Option("--probabilities", help="Give the probability of each class, below a row with the classes.")
    ] = False,
) -> None:
    """Predict the label of new rows with a trained model."""
    from paramserver.training.results.trained_model import load

    model = load(run)
    predicted = model.predict_proba(data) if probabilities else model.predict(data)
    header = model.classes.tolist() if probabilities else [model.label or "prediction"]
    # If a prediction has several values, each gets its own cell.
    rows = [[*each] if each.ndim else [each.item()] for each in predicted]
    if out is None:
        for row in [header, *rows] if probabilities else rows:
            print(*row, sep=",")
        return
    try:
        with atomically(out) as file, io.TextIOWrapper(file, encoding="utf-8", newline="") as text:
            csv.writer(text).writerows([header, *rows])
    except OSError as error:
        raise RequestError(f"{out}: cannot be written: {error.strerror}") from None
    print(f"{out}: {len(rows)} predictions")


def evaluate(
    run: Annotated[
        Path | None,
        typer.Argument(
            metavar="RUN_DIR", help="The run directory, or the directory of a saved model.", show_default=False
        ),
    ] = None,
    data: Annotated[
        str | None, typer.Argument(metavar="DATA", help="Rows with labels, such as test.csv.", show_default=False)
    ] = None,
    server: Server = DEFAULT_SERVER,
    base: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Without RUN_DIR: directory that relative paths in the job start from. Required if the job uses your "
            "own model.",
            show_default="the working directory",
        ),
    ] = None,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Score a trained model on data with labels.

    Without RUN_DIR, score the current parameters of a server on the test data of its job.
    """
    from paramserver.training.results.trained_model import load

    if run is None:
        with Client(server, timeout) as client:
            client.absent_s = timeout
            metrics = client.evaluate(base)
    elif data is None:
        raise RequestError(f"give the data to score the model on, as in: paramserver evaluate {run} test.csv")
    else:
        metrics = load(run).evaluate(data)
    if as_json:
        print_json({"metrics": metrics})
    else:
        print_metrics(metrics)
