"""The dashboard as a process, without a browser. tests/browser has the tests with one."""

from __future__ import annotations

import http.client
import re
import sys
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pytest

import paramserver as ps
from paramserver.client.connection.client import Client, Update
from paramserver.dashboard.diagnosis import diagnose
from paramserver.dashboard.poller import Poller
from paramserver.wire.errors import RequestError
from tests.browser.stage import start_dashboard
from tests.processes.cluster import Cluster, listens, until
from tests.processes.test_roles import add, revoke, using

JOB = {
    "task": {"use": "mlp", "options": {"hidden": [4]}},
    "data": {"source": "builtin:linear", "validation": "builtin:linear/test", "shards": 2, "batch_size": 0},
    "train": {"steps": 100},
}

WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "a"}


def get(link: str, path: str = "/", **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(urlsplit(link).netloc, timeout=40)
    try:
        connection.request("GET", path, headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
    finally:
        connection.close()


def test_an_overview_has_only_what_was_asked_for(cluster: Cluster) -> None:
    control = cluster.server()
    with Client(control.address, 40) as client:
        assert not client.overview(5, 30)[1].job_id
        cluster.workers(control, "a")
        control.train(JOB)
        updates = [*client.watch()]
        status, timeline = client.overview(5, 30)
        newest = client.timeline()[0][-5:]
    assert updates[-1].status.HasField("stats")
    assert not status.HasField("stats")
    assert [(each.step, each.end) for each in timeline.spans] == [(each.step, each.end) for each in newest]
    losses = np.array([point.loss for update in updates for point in update.points])
    assert timeline.steps == [*range(4, 101, 4)]
    np.testing.assert_allclose(timeline.losses, losses.reshape(25, 4).mean(axis=1))
    assert [each.step for each in timeline.validations] == [*range(4, 101, 4)]


@pytest.mark.long
def test_the_poller_survives_server_restarts(cluster: Cluster) -> None:
    file = cluster.folder / "moving"
    poller = Poller(f"@{file}", timeout_s=1)

    def says(text: str) -> None:
        def has_it() -> bool:
            poller.poll()
            return any(text in each.headline for each in diagnose(poller.view))

        until(has_it, text)

    try:
        says("does not answer")
        control = cluster.server()
        file.write_text(control.address)
        control.submit(JOB)
        says("No workers")
        control.process.kill()
        says("does not answer")
        file.write_text(cluster.server().address)
        says("no longer has the job")
    finally:
        poller.close()


def test_a_viewers_key_is_enough_until_it_is_revoked(cluster: Cluster) -> None:
    control = cluster.server("127.0.0.1:0", "--state", "state")
    control.submit(JOB, "first")
    with using(add(control, "projector", "viewer")), closing(Poller(control.address, timeout_s=40)) as poller:
        poller.poll()
        assert (poller.view.error, poller.view.timeline.job_id) == ("", "first")
        revoke(control, "projector")
        poller.poll()
        assert "revoked" in diagnose(poller.view)[0].evidence


@pytest.mark.long
def test_other_sites_cannot_read_the_page(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BOKEH_RESOURCES", "cdn")
    link, _ = start_dashboard(cluster, cluster.server().address)
    code, html = get(link)
    assert code == 200
    assert {source.lstrip("/").partition("/")[0] for source in re.findall(r'src="(.*?)"', html)} == {"static"}
    assert get(link, Host="evil.example")[0] == 403
    assert get(link, "/ws", Origin="http://evil.example", **WEBSOCKET)[0] == 403
    code, output = cluster.run("cli", "dashboard", "--listen", urlsplit(link).netloc)
    assert code == 2
    assert "choose another address with --listen" in output


@pytest.mark.long
@pytest.mark.parametrize("has_server", [False, True])
def test_the_dashboard_of_a_run_ends_with_it(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, has_server: bool
) -> None:
    where: dict[str, Any] = {}
    if has_server:
        control = cluster.server()
        cluster.workers(control, "a")
        where = {"server": control.address}
    codes = {}

    def look(_update: Update) -> None:
        if not codes:
            (link,) = re.findall(r"http://\S+", caplog.text)
            codes[link] = get(link)[0]

    ps.train("linear_regression", "builtin:linear", steps=3, shards=1, dashboard=True, progress=look, **where)
    ((link, code),) = codes.items()
    assert code == 200
    assert not listens(urlsplit(link).netloc)


def test_a_run_that_cannot_have_a_dashboard_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RequestError, match="workers is 0"):
        ps.train("linear_regression", "builtin:linear", workers=0, dashboard=True)
    monkeypatch.setitem(sys.modules, "bokeh", None)
    with pytest.raises(RequestError, match=r"pip install 'paramserver\[dashboard\]'"):
        ps.train("linear_regression", "builtin:linear", dashboard=True)
