"""A real Prometheus accepts the metrics and the files in examples/monitoring."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.monitoring.scraping import METRICS, Scraper, request
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.regression import data, job

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not (shutil.which("prometheus") and shutil.which("promtool")), reason="needs prometheus and promtool on PATH"
    ),
]

EXAMPLE = Path(__file__).parents[2] / "examples/monitoring"


def promtool(*arguments: str | Path, stdin: str = "") -> str:
    done = subprocess.run(["promtool", *arguments], input=stdin, text=True, capture_output=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_promtool_accepts_the_configuration_and_the_alerts() -> None:
    promtool("check", "config", EXAMPLE / "prometheus.yml")
    assert "3 rules found" in promtool("check", "rules", EXAMPLE / "alerts.yml")


def test_alerts_fire_for_faults_and_not_for_healthy_servers() -> None:
    promtool("test", "rules", Path(__file__).with_name("alerts_test.yml"))


def test_promtool_accepts_the_metrics_and_the_alerts_use_no_others(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state", *METRICS)
    cluster.workers(control, "w0")
    control.train(job(train__steps=3))
    text = Scraper(cluster, control).text()
    promtool("check", "metrics", stdin=text)
    names = set(re.findall(r"^paramserver_\w+", text, re.MULTILINE))
    assert {"paramserver_loss", *re.findall(r"paramserver_\w+", (EXAMPLE / "alerts.yml").read_text())} <= names


class Prometheus:
    """A Prometheus with the example's files. Only the target differs, and alerts fire within seconds."""

    def __init__(self, cluster: Cluster, target: str) -> None:
        folder, log = cluster.folder, cluster.folder / "prometheus.log"
        config = (EXAMPLE / "prometheus.yml").read_text().replace("127.0.0.1:9464", target)
        (folder / "prometheus.yml").write_text(config.replace("15s", "1s"))
        # The alert for a server that is down keeps its delay, since a busy machine may miss a scrape.
        (folder / "alerts.yml").write_text((EXAMPLE / "alerts.yml").read_text().replace("for: 5m", "for: 1s"))
        options = "--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address=127.0.0.1:0"
        with log.open("wb") as output:
            cluster.processes.append(subprocess.Popen(["prometheus", *options], cwd=folder, stderr=output))
        self._address = until(lambda: re.search(r'"Listening on".* address=(\S+)\s', log.read_text()), "its port")[1]
        until(lambda: request(self._address, "/-/ready")[0] == 200, "Prometheus to be ready")

    def query(self, expression: str) -> list[Any]:
        status, text = request(self._address, f"/api/v1/query?query={quote(expression)}")
        assert status == 200, text
        return list(json.loads(text)["data"]["result"])


def test_prometheus_scrapes_a_server_and_alerts_while_its_disk_is_full(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state", *METRICS)
    prometheus = Prometheus(cluster, Scraper(cluster, control).address)
    cluster.workers(control, "w0")
    control.submit(job(train__steps=10**8, server__snapshot_every_s=0.2))
    until(lambda: prometheus.query("rate(paramserver_steps_total[1m]) > 0"), "a rate of steps")
    firing = 'ALERTS{alertstate="firing"}'
    assert prometheus.query(firing) == []

    # No file of the server may grow any more.
    resource_limit(control.process.pid, 100)
    (alert,) = until(lambda: prometheus.query(firing), "an alert")
    assert alert["metric"]["alertname"] == "ParamserverJobNotSaved"
    resource_limit(control.process.pid, -1)
    until(lambda: not prometheus.query(firing), "the end of the alert")
