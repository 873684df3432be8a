"""Reads the metrics port of a real server."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection

from prometheus_client.parser import text_string_to_metric_families

from tests.support.processes.cluster import DEADLINE_S, Cluster, Control, until

METRICS = ("--metrics", "127.0.0.1:0")


def request(address: str, path: str, method: str = "GET", timeout_s: float = DEADLINE_S) -> tuple[int, str]:
    """Return the status and the body of an HTTP response."""
    with closing(HTTPConnection(address, timeout=timeout_s)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        return response.status, response.read().decode()


class Scraper:
    """The metrics of a server that was started with `METRICS`."""

    def __init__(self, cluster: Cluster, control: Control) -> None:
        (log,) = cluster.folder.glob(f"{cluster.processes.index(control.process)}-*.log")
        (self.address,) = re.findall(r"metrics are at http://(\S+)/metrics", log.read_text())

    def text(self) -> str:
        status, text = request(self.address, "/metrics")
        assert status == 200
        return text

    def values(self) -> dict[str, float]:
        """Return all samples, with keys such as `loss` and `workers:ready`."""
        return {
            ":".join([sample.name.removeprefix("paramserver_"), *sample.labels.values()]): sample.value
            for family in text_string_to_metric_families(self.text())
            for sample in family.samples
        }

    def when(self, condition: Callable[[dict[str, float]], object]) -> dict[str, float]:
        """Return the first samples for which a condition holds."""
        found: dict[str, float] = until(lambda: condition(values := self.values()) and values, "the metrics")
        return found
