"""The dashboard in Chromium."""

from __future__ import annotations

import json
import re
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page

import paramserver as ps
from paramserver.client.connection.client import Update
from paramserver.v1 import paramserver_pb2 as pb
from tests.browser.stage import FAULTS, job, staged, start_dashboard, start_worker
from tests.processes.cluster import DEADLINE_S, Cluster
from tests.processes.test_roles import add, using

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

HEADLINES = {
    "slow-worker": "Slow workers?: .*node-3",
    "slow-link": "Slow network links?: .*node-3",
    "no-workers": "No workers",
    "full-disk": "disk",
    "diverging-loss": "diverg",
}

WORKERS = ('<img src="http://evil.example/" onerror="hacked=1">', '"><script>hacked=1</script>$$x$$')
JOB = "<b onclick=hacked=1>$$x$$</b><img src=x onerror=hacked=1>"


def says(page: Page, text: str) -> None:
    page.locator(".banner", has_text=text).wait_for()


@pytest.mark.parametrize("fault", FAULTS)
def test_the_page_names_a_staged_fault(cluster: Cluster, page: Page, fault: str) -> None:
    with staged(cluster, fault) as (link, _):
        page.goto(link)
        # On a busy machine, other workers may be slow too.
        page.locator(".banner h2, .banner .also", has_text=re.compile(HEADLINES[fault])).first.wait_for()


def test_names_stay_text_and_no_request_leaves_the_origin(cluster: Cluster, page: Page) -> None:
    control = cluster.server("127.0.0.1:0", "--state", "state")
    with using(add(control, "projector", "viewer")):
        link, _ = start_dashboard(cluster, control.address)
    for name in WORKERS:
        start_worker(cluster, control.address, name, 0.02)
    control.joined(*WORKERS)
    request = pb.SubmitRequest(job_id="j", job_json=json.dumps(job()), name=JOB, user=WORKERS[0])
    control.stub.Submit(request, timeout=DEADLINE_S)
    urls, messages = [], []
    page.on("request", lambda each: urls.append(each.url))
    page.on("websocket", lambda each: urls.append(each.url))
    # A request that the page's policy has blocked appears only here.
    page.on("console", lambda each: messages.append(each.text) if each.type == "error" else None)
    page.goto(link)
    page.locator("path.computing[d^=M]").first.wait_for(state="attached")
    page.wait_for_function("Bokeh.documents[0].get_model_by_name('linear').renderers[0].data_source.data.loss.length")
    assert sorted(page.locator(".name b").all_text_contents()) == sorted(WORKERS)
    assert page.locator("h1").text_content() == JOB
    assert page.locator(".job b").all_text_contents() == [JOB]
    assert page.locator("img").count() == 0
    assert page.evaluate("window.hacked") is None
    assert {urlsplit(url).netloc for url in urls if not url.startswith(("data:", "blob:"))} == {urlsplit(link).netloc}
    assert not messages


def test_the_page_outlives_its_server_and_its_dashboard(cluster: Cluster, page: Page) -> None:
    control = cluster.server()
    link, dashboard = start_dashboard(cluster, control.address)
    page.goto(link)
    control.submit(job())
    says(page, "No workers")
    control.process.kill()
    says(page, "does not answer")
    control = cluster.server(control.address)
    says(page, "The server is back")
    dashboard.terminate()
    page.locator("#ended").wait_for()
    assert dashboard.wait(DEADLINE_S) == 0
    control.submit(job())
    start_dashboard(cluster, control.address, urlsplit(link).netloc)
    says(page, "No workers")
    assert page.locator("#ended").is_hidden()


def test_the_dashboard_of_a_local_run_has_its_key(page: Page, caplog: pytest.LogCaptureFixture) -> None:
    def look(_update: Update) -> bool:
        if page.url == "about:blank":
            page.goto(next(word for word in caplog.text.split() if word.startswith("http://")))
            page.locator(".name", has_text="worker-0").wait_for()
        return True

    ps.train("mlp", "builtin:digits", steps=10**8, workers=1, dashboard=True, progress=look)
    page.locator("#ended").wait_for()
