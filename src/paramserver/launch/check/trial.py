"""What the check and the processes of the script tell each other."""

from __future__ import annotations

import json
import os
from typing import NamedTuple

#: The environment variable that holds the `Trial` as JSON.
CHECK_VARIABLE = "PARAMSERVER_CHECK"

#: The file with a trial's warnings about the script.
WARNINGS_FILE = "warnings.txt"
#: The file with the sum of a trial's gradients.
GRADIENT_FILE = "gradient.npy"
#: The file with a trial's `Conditions` as JSON.
CONDITIONS_FILE = "conditions.json"


class Trial(NamedTuple):
    """One launch. Each process appends the digests of its state to a file in `folder`."""

    folder: str
    steps: int
    shards: int
    processes: int = 1
    #: The step before which the process is killed once.
    kill_at: int = -1
    #: Whether the trial only records gradients, with the model in eval mode.
    compares_gradient: bool = False


class Conditions(NamedTuple):
    """How the gradients were computed."""

    #: The largest number of non-empty parts in any batch.
    parts: int
    #: Why even a correct loss could give a different gradient when the batch is split; empty if nothing was noticed.
    obstacle: str = ""
    is_low_precision: bool = False


def current_trial() -> Trial:
    """Return the trial in which this process takes part."""
    return Trial(*json.loads(os.environ[CHECK_VARIABLE]))
