"""The dashboard's web server. It also serves Bokeh's scripts, so the browser contacts no other host."""

from __future__ import annotations

import secrets
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, cast

from bokeh.document import Document
from bokeh.resources import Resources
from bokeh.server.server import BaseServer
from bokeh.server.tornado import BokehTornado
from bokeh.server.views.static_handler import StaticHandler
from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPServerRequest
from tornado.ioloop import IOLoop
from tornado.iostream import IOStream
from tornado.netutil import bind_sockets
from tornado.web import OutputTransform, RedirectHandler, RequestHandler

from paramserver.dashboard.access import RequestFilter
from paramserver.dashboard.page import REFRESH_INTERVAL_MS, Page
from paramserver.dashboard.poller import Poller
from paramserver.system.sockets import new_event_loop
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import address_fault, join_address, split_address

#: Pause between two polls.
POLL_INTERVAL_S = 1.0

#: Maximum number of connections that have not sent the secret. Beyond that, the oldest is closed.
MAX_UNAUTHENTICATED = 100

#: Stops injected HTML, for example in a job name, from loading anything from other hosts. Inline scripts and `eval` are
#: allowed because Bokeh needs them.
_CONTENT_SECURITY_POLICY = (
    "default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:; frame-ancestors 'none'; form-action 'none'"
)


class _Refusal(RequestHandler):
    def initialize(self, reason: str) -> None:
        # Not named `_reason`, because Tornado already uses that attribute.
        self._advice = reason

    def log_exception(self, *_: Any) -> None:
        """Log nothing about a malformed request without the secret."""

    def prepare(self) -> None:
        self.set_status(403)
        self.set_header("Content-Type", "text/plain; charset=utf-8")
        self.finish(f"{self._advice}\n")


class _Headers(OutputTransform):
    def transform_first_chunk(self, status_code: int, headers: Any, chunk: bytes, finishing: bool) -> Any:
        headers["Content-Security-Policy"] = _CONTENT_SECURITY_POLICY
        headers["X-Content-Type-Options"] = "nosniff"
        # Never send a Referer header, because the dashboard URL contains the secret.
        headers["Referrer-Policy"] = "no-referrer"
        return super().transform_first_chunk(status_code, headers, chunk, finishing)


class _Application(BokehTornado):
    """Serves the page under a secret URL prefix. All links are relative, so a proxy can mount it at any path."""

    def __init__(self, poller: Poller, access: RequestFilter) -> None:
        def fill(document: Document) -> None:
            job_id = cast(Any, document.session_context).request.arguments.get("job", [b""])[0].decode(errors="replace")
            Page(document, lambda: poller.view_of(job_id))

        # Disable Bokeh's origin check, which would need to know every forwarded port. `find_handler` checks the origin
        # instead.
        super().__init__(fill, extra_websocket_origins=["*"], include_headers=[], include_cookies=[])
        self.add_transform(_Headers)
        self._access = access
        #: The connections that have not sent the secret, oldest first.
        self.unauthenticated: list[IOStream] = []

    def find_handler(self, request: HTTPServerRequest, **options: Any) -> Any:
        secret, slash, path = request.path.removeprefix("/").partition("/")
        if reason := self._access.refusal(request.host, request.headers.get("Origin"), secret):
            return self.get_handler_delegate(request, _Refusal, {"reason": reason})
        # Strip the secret from `uri`, which Tornado logs if a request fails.
        request.uri = request.path = f"/{path}"
        with suppress(ValueError):
            self.unauthenticated.remove(cast(Any, request.connection).stream)
        if not slash:
            return self.get_handler_delegate(request, RedirectHandler, {"url": f"{secret}/", "permanent": False})
        return super().find_handler(request, **options)

    def resources(self, absolute_url: str | bool | None = None) -> Resources:  # noqa: ARG002
        return Resources(mode="server", root_url="./", path_versioner=StaticHandler.append_version)

    def log_request(self, handler: RequestHandler) -> None:
        """Log nothing, so that refused requests cannot fill the disk."""


class _Server(HTTPServer):
    """Keeps idle connections without the secret from using up the file descriptors."""

    def handle_stream(self, stream: IOStream, address: Any) -> None:
        streams = cast(_Application, self.request_callback).unauthenticated
        streams[:] = [each for each in (*streams, stream) if not each.closed()]
        if len(streams) > MAX_UNAUTHENTICATED:
            streams.pop(0).close()
        super().handle_stream(stream, address)


def serve(server: str, listen: str, names: Sequence[str], on_ready: Callable[[str], None]) -> None:
    """Serve the dashboard for a server until `KeyboardInterrupt`.

    Args:
        names: additional host names that are allowed in requests.
        on_ready: called with the dashboard URL as soon as it can be opened.

    Raises:
        RequestError: if `listen` is malformed or in use.
    """
    fault = "a browser needs 'host:port'" if listen.startswith("unix:") else address_fault(listen, lowest_port=0)
    if fault:
        raise RequestError(f"--listen {listen!r}: {fault}")
    host, port = split_address(listen)
    try:
        sockets = bind_sockets(port, host)
    except OSError as error:
        raise RequestError(
            f"the dashboard cannot listen on {listen}: {error.strerror}; choose another address with --listen"
        ) from None
    own_names = {"localhost", socket.gethostname().lower(), host.lower()}
    poller = Poller(server)
    access = RequestFilter(secrets.token_hex(16), own_names, {name.lower() for name in names})
    loop = new_event_loop()

    async def start() -> None:
        application = _Application(poller, access)
        # Limit the request size, or Tornado would read up to 100 MB before refusing a request. The page never sends a
        # body.
        http = _Server(application, max_body_size=1, max_buffer_size=1 << 20)
        http.add_sockets(sockets)
        BaseServer(IOLoop.current(), application, http).start()

    loop.run_until_complete(start())
    # Serve from a separate thread, because polling blocks while it waits for the server.
    thread = threading.Thread(target=loop.run_forever, name="web")
    thread.start()
    try:
        # Show a loopback address for a wildcard host: a container's own address would be useless to the browser.
        local = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
        on_ready(f"http://{join_address(local, sockets[0].getsockname()[1])}/{access.secret}/")
        _poll_until_interrupted(poller)
    finally:
        poller.close()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def _poll_until_interrupted(poller: Poller) -> None:
    with suppress(KeyboardInterrupt):
        while True:
            poller.poll()
            time.sleep(POLL_INTERVAL_S)
    if not poller.view.error:
        # Poll one last time so that open pages show how the job ended. A run stops its dashboard right after the job.
        poller.poll_once_more()
        time.sleep(2 * REFRESH_INTERVAL_MS / 1000)
