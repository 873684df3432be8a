"""The dashboard in Chromium."""

from __future__ import annotations

import os
import re
from pathlib import Path
from urllib.parse import urlsplit

import pytest

pytest.importorskip("playwright", reason="needs Playwright: make browser")

from playwright.sync_api import Page, expect

import paramserver as ps
from paramserver.client.connection.updates import Update
from tests.browser.stage import FAULTS, job, proxy_to, staged, start_worker, submit
from tests.support.dashboard.process import start_dashboard
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.security.named_keys import add, using

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

HEADLINES = {
    "slow-worker": "Slow workers?: .*gpu-server-3",
    "slow-link": "Slow network links?: .*gpu-server-3",
    "no-workers": "No workers",
    "full-disk": "disk",
    "diverging-loss": "diverg",
}

WORKERS = ('<img src="http://evil.example/" onerror="hacked=1">', '"><script>hacked=1</script>$$x$$')
JOB = "<b onclick=hacked=1>$$x$$</b><img src=x onerror=hacked=1>"

SCREENS = {"phone": (420, 800), "projector": (1280, 720), "laptop": (1440, 810)}

STEPS = "Array.from(Bokeh.documents[0].get_model_by_name('linear').renderers[0].data_source.data.step)"


def says(page: Page, text: str) -> None:
    page.locator(".banner", has_text=text).wait_for()


def check_layout(page: Page, scene: str) -> None:
    """Check on three screens that no name is cut off. `make browser` keeps a picture of each."""
    for screen, (width, height) in SCREENS.items():
        page.set_viewport_size({"width": width, "height": height})
        page.wait_for_function("document.documentElement.scrollWidth <= innerWidth")
        cut = "names => names.filter(each => each.scrollWidth > each.clientWidth).map(each => each.textContent)"
        assert not page.locator("h1, .name b, .job b").evaluate_all(cut)
        if folder := os.environ.get("PICTURES"):
            page.screenshot(path=Path(folder, f"{scene}-{screen}.png"), full_page=True)


def open_job(page: Page, name: str) -> None:
    page.locator(".job b").get_by_text(name, exact=True).click()
    expect(page.locator(".opened", has_text=name)).to_be_in_viewport(timeout=1000 * DEADLINE_S)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_page_names_a_staged_fault(cluster: Cluster, page: Page, fault: str) -> None:
    with staged(cluster, fault) as (link, _):
        page.goto(link)
        # On a busy machine, other workers may be slow too.
        page.locator(".banner h2, .banner .also", has_text=re.compile(HEADLINES[fault])).first.wait_for()
        if fault == "slow-worker":
            page.get_by_text("time left").wait_for()
            page.wait_for_function(f"{STEPS}.length > 25")
        check_layout(page, fault)


@pytest.mark.parametrize("replaces_host", [False, True])
def test_the_page_works_behind_a_proxy_with_a_path(cluster: Cluster, page: Page, replaces_host: bool) -> None:
    control = cluster.server()
    submit(control, job(), "first")
    link = urlsplit(start_dashboard(cluster, control.address, "--allow-host", "hub.localhost")[0])
    requests = []

    def strip_path(data: bytes) -> bytes:
        if not data.startswith(b"GET /"):
            return data
        requests.append(data.decode())
        data = data.replace(b"GET /proxy/8050/", b"GET /")
        return re.sub(rb"Host: \S+", f"Host: {link.netloc}".encode(), data) if replaces_host else data

    with proxy_to(link.netloc, strip_path) as proxy:
        # Chromium resolves every name below localhost to this machine.
        base = f"http://{proxy.replace('127.0.0.1', 'hub.localhost')}/proxy/8050"
        page.goto(base + link.path.rstrip("/"))
        open_job(page, "first")
        page.locator(".back").click()
        page.get_by_text("No worker is connected").wait_for()
        assert all(each.startswith(f"GET /proxy/8050{link.path.rstrip('/')}") for each in requests)
        assert not re.search("^(Referer|Cookie):", "".join(requests), re.MULTILINE)
        # A tab of its own, because Bokeh's script fails if its websocket is refused.
        assert page.context.browser is not None
        with page.context.browser.new_page() as other:
            other.goto(f"{base}/")
            other.get_by_text("secret in this link is missing").wait_for()
            other.goto(base.replace("hub.", "other.") + link.path, wait_until="networkidle")
            assert other.get_by_text("--allow-host").is_visible()


def test_earlier_jobs_open_after_a_restart(cluster: Cluster, page: Page) -> None:
    control = cluster.server("127.0.0.1:0", "--state", "state")
    worker = start_worker(cluster, control.address, "a", 0)
    for name, model in {"fails-late": "Failing", "fails-at-once": "Missing", "succeeds": "Digits"}.items():
        submit(control, job(shards=1) | {"task": {"use": f"staged_model.py:{model}"}, "train": {"steps": 60}}, name)
    until(lambda: control.status().state == "done", "the third job")
    worker.terminate()
    worker.wait(DEADLINE_S)
    # The log has the model's traceback, which the cluster would take for a fault.
    next(cluster.folder.glob("*-worker.log")).unlink()
    for number in range(13):
        submit(control, job(), f"resnet50-imagenet-cosine-schedule-seed-{number}")
    until(lambda: control.status().name.endswith("seed-0"), "the next job")
    control.process.kill()
    control.process.wait(DEADLINE_S)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    page.goto(link := start_dashboard(cluster, control.address)[0])
    open_job(page, "fails-late")
    assert page.locator("a.job").count() == 16
    says(page, "<i>planted</i> in batch 41")
    page.wait_for_function(f"{STEPS}.at(-1) == 40")
    assert "\nbatch 40 </pre><img src=x onerror=hacked=1>\n" in (printed := page.locator("pre").inner_text())
    assert len(printed) < 100_000
    assert page.locator("img").count() == 0
    check_layout(page, "failed-job")
    open_job(page, "fails-at-once")
    says(page, "Missing")
    check_layout(page, "job-without-steps")
    open_job(page, "resnet50-imagenet-cosine-schedule-seed-12")
    says(page, "waiting for its turn")
    page.goto(f"{link}?job=%ff")
    says(page, "does not know this job")
    with using(add(control, "projector", "viewer")):
        page.goto(start_dashboard(cluster, control.address)[0])
    open_job(page, "succeeds")
    page.get_by_text("key may not read this output").wait_for()
    page.wait_for_function(f"{STEPS}.at(-1) == 60")
    check_layout(page, "job-for-a-viewer")


def test_names_stay_text_and_no_request_leaves_the_origin(cluster: Cluster, page: Page) -> None:
    control = cluster.server("127.0.0.1:0", "--state", "state")
    with using(add(control, "projector", "viewer")):
        link, _ = start_dashboard(cluster, control.address)
    for name in WORKERS:
        start_worker(cluster, control.address, name, 0.02)
    control.joined(*WORKERS)
    submit(control, job(), JOB, WORKERS[0])
    urls, messages = [], []
    page.on("request", lambda each: urls.append(each.url))
    page.on("websocket", lambda each: urls.append(each.url))
    # A request that the page's policy has blocked appears only here.
    page.on("console", lambda each: messages.append(each.text) if each.type == "error" else None)
    page.goto(link)
    page.locator("path.computing[d^=M]").first.wait_for(state="attached")
    page.wait_for_function(f"{STEPS}.length")
    assert sorted(page.locator(".name b").all_text_contents()) == sorted(WORKERS)
    assert page.locator("h1").text_content() == JOB
    assert page.locator(".job b").all_text_contents() == [JOB]
    assert page.locator("img").count() == 0
    assert page.evaluate("window.hacked") is None
    assert {urlsplit(url).netloc for url in urls if not url.startswith(("data:", "blob:"))} == {urlsplit(link).netloc}
    assert not messages
    check_layout(page, "hostile-names")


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
    assert start_dashboard(cluster, control.address, "--listen", urlsplit(link).netloc)[0] != link
    page.reload()
    page.get_by_text("The link changes with every start").wait_for()


def test_the_dashboard_of_a_local_run_has_its_key(page: Page, caplog: pytest.LogCaptureFixture) -> None:
    def look(_update: Update) -> bool:
        if page.url == "about:blank":
            page.goto(next(word for word in caplog.text.split() if word.startswith("http://")))
            page.locator(".name", has_text="worker-0").wait_for()
        return True

    ps.train("mlp", "builtin:digits", steps=10**8, workers=1, dashboard=True, progress=look)
    page.locator("#ended").wait_for()
