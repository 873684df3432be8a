"""The web server of the page. Bokeh's scripts come from here too, so the browser asks no other host."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any

from bokeh.document import Document
from bokeh.server.server import BaseServer
from bokeh.server.tornado import BokehTornado
from bokeh.settings import settings
from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPServerRequest
from tornado.ioloop import IOLoop
from tornado.netutil import bind_sockets
from tornado.web import OutputTransform, RequestHandler

from paramserver.dashboard.origins import refusal
from paramserver.dashboard.page import REFRESH_MS, Page
from paramserver.dashboard.poller import Poller
from paramserver.system.sockets import new_event_loop
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import address_fault, join_address, split_address

#: Pause between two polls.
POLL_EVERY_S = 1.0

#: Even if a name from the server became HTML, it could reach no other host. Bokeh needs inline and generated scripts.
_POLICY = "default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:; frame-ancestors 'none'; form-action 'none'"


class _Refusal(RequestHandler):
    def initialize(self, reason: str) -> None:
        self._reason = reason

    def prepare(self) -> None:
        self.set_status(403)
        self.set_header("Content-Type", "text/plain; charset=utf-8")
        self.finish(f"{self._reason}\n")


class _Headers(OutputTransform):
    def transform_first_chunk(self, status_code: int, headers: Any, chunk: bytes, finishing: bool) -> Any:
        headers["Content-Security-Policy"], headers["X-Content-Type-Options"] = _POLICY, "nosniff"
        return super().transform_first_chunk(status_code, headers, chunk, finishing)


class _Application(BokehTornado):
    """Serves the page to browsers that have asked for it by one of its `names`."""

    def __init__(self, poller: Poller, names: Collection[str]) -> None:
        def fill(document: Document) -> None:
            Page(document, lambda: poller.view)

        # `find_handler` checks the origin. Bokeh's own list would have to know every forwarded port.
        super().__init__(fill, extra_websocket_origins=["*"], include_headers=[], include_cookies=[])
        self.add_transform(_Headers)
        self._names = names

    def find_handler(self, request: HTTPServerRequest, **options: Any) -> Any:
        if reason := refusal(request.host, request.headers.get("Origin"), self._names):
            return self.get_handler_delegate(request, _Refusal, {"reason": reason})
        return super().find_handler(request, **options)


def serve(server: str, listen: str, names: Sequence[str], on_ready: Callable[[str], None]) -> None:
    """Serve the page of a server until `KeyboardInterrupt`.

    Args:
        names: further host names by which browsers may ask for the page.
        on_ready: called with the `host:port` of the page as soon as it can be opened.

    Raises:
        RequestError: if `listen` is malformed or in use.
    """
    if fault := "a browser needs 'host:port'" if listen.startswith("unix:") else address_fault(listen, lowest_port=0):
        raise RequestError(f"--listen {listen!r}: {fault}")
    host, port = split_address(listen)
    try:
        sockets = bind_sockets(port, host)
    except OSError as error:
        raise RequestError(
            f"the dashboard cannot listen on {listen}: {error.strerror}; choose another address with --listen"
        ) from None
    # The environment could otherwise tell Bokeh to load its scripts from the internet.
    settings.resources.set_value("server")
    poller, known = Poller(server), {name.lower() for name in ("localhost", socket.gethostname(), host, *names)}
    loop = new_event_loop()

    async def start() -> None:
        application = _Application(poller, known)
        http = HTTPServer(application)
        http.add_sockets(sockets)
        BaseServer(IOLoop.current(), application, http).start()

    loop.run_until_complete(start())
    # Pages must open while a poll waits for the server.
    thread = threading.Thread(target=loop.run_forever, name="web")
    thread.start()
    try:
        on_ready(join_address(host, sockets[0].getsockname()[1]))
        _poll_until_interrupted(poller)
    finally:
        poller.close()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def _poll_until_interrupted(poller: Poller) -> None:
    with suppress(KeyboardInterrupt):
        while True:
            poller.poll()
            time.sleep(POLL_EVERY_S)
    if not poller.view.error:
        # The dashboard of a run is stopped right after the job, and open pages should show how that has ended.
        poller.poll_once_more()
        time.sleep(2 * REFRESH_MS / 1000)
