"""Tells the trial what a training does, and lets the trial set its pace. Without a trial, this does nothing."""

import os
import socket
import time
from contextlib import suppress
from pathlib import Path

TRIAL = os.environ.get("NEMESIS_TRIAL")
MACHINE = socket.gethostname()[-1]


def tell(*words):
    if TRIAL:
        with Path(TRIAL, "events").open("a", encoding="utf-8") as file:
            file.write(" ".join(map(str, [time.time(), MACHINE, *words])) + "\n")


def pause(name):
    """Sleep for as many seconds as a file of the trial says."""
    if TRIAL:
        with suppress(OSError, ValueError):
            time.sleep(float(Path(TRIAL, name).read_text(encoding="utf-8")))


def work():
    pause(f"pace{MACHINE}")


def reach(point):
    tell(point)
    pause(point)
