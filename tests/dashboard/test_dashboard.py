"""The dashboard as a process, without a browser. tests/browser has the tests with one."""

from __future__ import annotations

import http.client
import re
import socket
import sys
from contextlib import ExitStack, closing
from typing import Any
from urllib.parse import urljoin, urlsplit

import numpy as np
import pytest

import paramserver as ps
from paramserver.client.connection.updates import Update
from paramserver.dashboard.diagnosis import diagnose
from paramserver.dashboard.poller import Poller
from paramserver.dashboard.web import MAX_UNAUTHENTICATED
from paramserver.training.client import RunClient
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import split_address
from tests.support.dashboard.process import start_dashboard
from tests.support.processes.cluster import Cluster, listens, until
from tests.support.security.named_keys import add, revoke, using

JOB = {
    "task": {"use": "mlp", "options": {"hidden": [4]}},
    "data": {"source": "builtin:linear", "validation": "builtin:linear/test", "shards": 2, "batch_size": 0},
    "train": {"steps": 100},
}

WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "a"}


def get(link: str, path: str = "", **headers: str) -> tuple[int, str]:
    connection = http.client.HTTPConnection(urlsplit(link).netloc, timeout=40)
    try:
        connection.request("GET", urlsplit(urljoin(link, path)).path, headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
    finally:
        connection.close()


def test_an_overview_has_only_what_was_asked_for(cluster: Cluster) -> None:
    control = cluster.server()
    with RunClient(control.address, 40) as client:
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


@pytest.mark.ci
def test_a_failed_job_keeps_its_curve_without_a_state_directory(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.workers(control, "a")
    control.submit(JOB | {"task": {"use": "linear_regression"}, "optimizer": {"name": "sgd", "learning_rate": 9}}, "x")
    assert control.finish().state == "failed"
    with RunClient(control.address, 40) as client:
        losses = [point.loss for update in client.watch() for point in update.points]
        control.train(JOB)
        assert client.curve("x", 300).losses == losses
        assert client.curve("x", 1).losses == [losses[-1]]


PRINTING_MODEL = """
from paramserver.tabular.models.linear import LinearRegression

class Model(LinearRegression):
    def loss_and_grad(self, params, batch):
        print("step", batch.place[2])
        if batch.place[2] == {failing_step}:
            raise ValueError("planted")
        return super().loss_and_grad(params, batch)
"""


@pytest.mark.long
@pytest.mark.parametrize(("fault", "state", "steps"), [(False, "done", 12), (True, "failed", 8)])
def test_a_job_keeps_its_curve_and_its_output_after_a_restart(
    cluster: Cluster, fault: bool, state: str, steps: int
) -> None:
    (cluster.folder / "model.py").write_text(PRINTING_MODEL.format(failing_step=8 if fault else None), encoding="utf-8")
    control = cluster.server("127.0.0.1:0", "--state", "state")
    worker = cluster.worker(control, "w", "--once")
    data = {"source": "builtin:linear", "shards": 1}
    control.submit({"task": {"use": "model.py:Model"}, "data": data, "train": {"steps": 12}})
    assert worker.wait(40) == fault
    # The log has the model's traceback, which the cluster would take for a fault.
    next(cluster.folder.glob("*-worker.log")).unlink()
    job_id = control.status().job_id

    def start_next_job() -> None:
        control.submit(JOB, "next")
        until(lambda: control.status().job_id == "next", "the next job")

    if fault:
        # A restarted server tries its last job again if that has failed.
        start_next_job()
    control.process.terminate()
    control.process.wait(40)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    with closing(Poller(control.address, timeout_s=40)) as poller:
        for is_earlier in (False, True):
            if is_earlier:
                start_next_job()
            poller.view_of(job_id)
            poller.poll()
            view = poller.view_of(job_id)
            assert (view.status.state, len(view.timeline.losses)) == (state, steps)
            assert ("planted" in diagnose(view)[0].evidence) == fault
            assert view.opened is not None
            assert b"step 7\n" in view.opened.output
            assert (b"ValueError: planted" in view.opened.output) == fault


def test_nothing_is_served_or_logged_without_the_secret(cluster: Cluster) -> None:
    link, _ = start_dashboard(cluster, cluster.server().address)
    secret, address = urlsplit(link).path.strip("/"), split_address(urlsplit(link).netloc)
    assert [file.stat().st_mode & 0o077 for file in cluster.folder.glob("dashboard-*")] == [0]
    logged = cluster.logs()
    for start in ("/", f"/{secret[:-1]}/", f"/{secret}0/", f"/proxy/{secret}/"):
        for route in ("", "ws", "metadata", "autoload.js", "favicon.ico", "static/js/bokeh.min.js"):
            code, text = get(link, start + route, **(WEBSOCKET if route == "ws" else {}))
            assert (code, "Open the whole link" in text, secret in text) == (403, True, False)
    for headers in (b"Content-Length: 50000000", b"Content-Type: multipart/form-data"):
        with socket.create_connection(address, 40) as connection:
            connection.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\n" + headers + b"\r\n\r\n")
            assert connection.recv(11) == b"HTTP/1.1 40"
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(address, 40)) for _ in range(MAX_UNAUTHENTICATED + 1)]
        assert idle[0].recv(1) == b""
        assert get(link)[0] == 200
    assert cluster.logs() == logged


@pytest.mark.long
def test_other_sites_cannot_read_the_page(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BOKEH_RESOURCES", "cdn")
    link, _ = start_dashboard(cluster, cluster.server().address, "--allow-host", "hub.example")
    code, html = get(link, Host="hub.example")
    assert code == 200
    page = f"https://hub.example/proxy/8050{urlsplit(link).path}"
    assert {urljoin(page, each).rpartition("/")[0] for each in re.findall(r'src="(.*?)"', html)} == {f"{page}static/js"}
    assert all("--allow-host evil.example" in get(link, path, Host="evil.example")[1] for path in ("", "/"))
    assert get(link, Host="evil.example")[0] == 403
    assert get(link, "ws", Origin="http://evil.example", **WEBSOCKET)[0] == 403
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
