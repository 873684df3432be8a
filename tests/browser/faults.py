"""Stages a fault, and saves what the dashboard shows: `python -m tests.browser.faults slow-link --out DIR`."""

from __future__ import annotations

import argparse
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.browser import chromium
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.browser.stage import FAULTS, staged
from tests.processes.cluster import Cluster

SCREENS = {"projector": (1920, 1080), "small-projector": (1280, 720), "laptop": (1440, 800)}


def main(arguments: Sequence[str] | None = None) -> None:
    """Stage one scene, and save a screenshot for each kind of screen."""
    parser = argparse.ArgumentParser(prog="python -m tests.browser.faults", description=__doc__)
    parser.add_argument("fault", choices=[*FAULTS, "none"])
    parser.add_argument("--out", type=Path, default=Path("."), help="folder for the screenshots")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=15.0, help="how long the job runs before the screenshots")
    given = parser.parse_args(arguments)
    os.environ[KEY_VARIABLE] = new_key()
    given.out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(Path(folder))
        try:
            with staged(cluster, given.fault, given.workers) as (link, _), chromium() as browser:
                page = browser.new_page()
                page.set_default_timeout(120_000)
                page.goto(link)
                page.locator(".banner").wait_for()
                page.wait_for_timeout(1000 * given.seconds)
                for screen, (width, height) in SCREENS.items():
                    page.set_viewport_size({"width": width, "height": height})
                    page.wait_for_timeout(1500)
                    page.screenshot(path=(file := given.out / f"{given.fault}-{given.workers}-{screen}.png"))
                    print(file)
        finally:
            cluster.end()


if __name__ == "__main__":
    main()
