"""The HTTP port with /metrics and /health.

The server's event loop answers requests itself. So a scrape reads the state between two events without a lock, nothing
runs between scrapes, and /health gets no answer if the loop hangs. The HTTP server of prometheus-client would start a
thread for every connection, without a limit.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.monitoring.metrics import traffic_metrics, training_metrics
from paramserver.server.partition.worker_host import WorkerHost
from paramserver.server.rpc.status import describe
from paramserver.wire.errors import RequestError
from paramserver.wire.transport.address import address_fault, join_address, split_address

log = logging.getLogger(__name__)

#: Beyond this limit, the oldest connection is closed, so idle peers cannot exhaust descriptors or lock others out.
MAX_CONNECTIONS = 64

#: Maximum combined size of the request line and headers.
MAX_REQUEST_BYTES = 16 << 10

#: How long a /metrics response is cached. With many workers, building one takes milliseconds.
CACHE_TTL_S = 0.25

_PLAIN_CONTENT_TYPE = "text/plain; charset=utf-8"
_PROMETHEUS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MetricsPort:
    """Call `bind`, then `start` once the server is ready, and `close` at the end. Belongs to the event loop."""

    _server: asyncio.Server

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        #: The open connections, the oldest first.
        self._connections: list[asyncio.Transport] = []
        self._metrics = b""
        self._built_at = -math.inf

    async def bind(self, address: str) -> None:
        """Reserve `host:port`. Connections are refused until `start`.

        Raises:
            RequestError: if the address cannot be bound.
        """
        if address.startswith("unix:") or address_fault(address, lowest_port=0):
            raise RequestError(f"--metrics {address}: give a host and a port, such as 127.0.0.1:9464")
        try:
            self._server = await asyncio.get_running_loop().create_server(
                lambda: _HttpConnection(self._connections, self._answer), *split_address(address), start_serving=False
            )
        except OSError as error:
            raise RequestError(f"--metrics {address}: the address is in use or not this machine's") from error

    async def start(self, host: WorkerHost) -> None:
        """Answer requests about a job manager or a follower."""
        self._registry.register(_ServerCollector(host))
        ProcessCollector(registry=self._registry)
        await self._server.start_serving()
        log.info("metrics are at http://%s/metrics", join_address(*self._server.sockets[0].getsockname()[:2]))

    def close(self) -> None:
        """Close the port and its connections."""
        self._server.close()
        for connection in self._connections:
            connection.abort()

    def _answer(self, request: bytes) -> bytes:
        method, _, rest = request.partition(b" ")
        if method not in (b"GET", b"HEAD"):
            return b"".join(_response(HTTPStatus.NOT_IMPLEMENTED, b"use GET\n"))
        match rest.partition(b" ")[0].partition(b"?")[0]:
            case b"/health":
                head, body = _response(HTTPStatus.OK, b"up\n")
            case b"/metrics":
                if time.monotonic() >= self._built_at + CACHE_TTL_S:
                    self._metrics = generate_latest(self._registry)
                    self._built_at = time.monotonic()
                head, body = _response(HTTPStatus.OK, self._metrics, _PROMETHEUS_CONTENT_TYPE)
            case _:
                head, body = _response(HTTPStatus.NOT_FOUND, b"this port has /metrics and /health\n")
        return head if method == b"HEAD" else head + body


class _ServerCollector(Collector):
    def __init__(self, host: WorkerHost) -> None:
        self._host = host

    def collect(self) -> Iterator[Metric]:
        yield from traffic_metrics(self._host.totals)
        if isinstance(self._host, JobManager):
            yield from training_metrics(self._host.totals, describe(self._host, with_data=False), time.time())


class _HttpConnection(asyncio.Protocol):
    """One connection: it reads a request, sends the answer, and closes."""

    _transport: asyncio.Transport

    def __init__(self, connections: list[asyncio.Transport], answer: Callable[[bytes], bytes]) -> None:
        self._connections = connections
        self._answer = answer
        self._request = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._connections.append(transport)
        if len(self._connections) > MAX_CONNECTIONS:
            self._connections.pop(0).abort()

    def data_received(self, data: bytes) -> None:
        self._request += data
        if len(self._request) > MAX_REQUEST_BYTES:
            self._transport.abort()
        elif b"\r\n\r\n" in self._request:
            self._transport.write(self._answer(self._request))
            self._transport.close()

    def connection_lost(self, _error: Exception | None) -> None:
        if self._transport in self._connections:
            self._connections.remove(self._transport)


def _response(status: HTTPStatus, body: bytes, content_type: str = _PLAIN_CONTENT_TYPE) -> tuple[bytes, bytes]:
    """Return the head and the body of a response."""
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\n"
        f"Content-Type: {content_type}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode(), body
