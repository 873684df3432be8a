"""A process's connections to its peers. The server relays messages to peers that have no direct connection.

A process calls another one with a token that it has got through the server. So only the processes of the job can
connect, and the token encrypts the connection; see `data_port`. A connection lasts only as long as the streams of
both processes to the server, so a revoked key keeps none.
"""

from __future__ import annotations

import asyncio
import getpass
import hashlib
import ipaddress
import logging
import math
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from paramserver.system.linux.namespaces import boot_id, namespace
from paramserver.system.memory import available_bytes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport import tcp
from paramserver.wire.transport.address import join_address, split_address
from paramserver.wire.transport.connection import Connection
from paramserver.wire.transport.data_port import DataPort, is_safe_token
from paramserver.wire.transport.interfaces import any_host, host_towards, own_hosts
from paramserver.worker.all_reduce.channel import PeerChannel, split
from paramserver.worker.all_reduce.participant import Participant
from paramserver.worker.all_reduce.vectors import Vector

log = logging.getLogger(__name__)

#: Timeout for a peer's response.
RESPONSE_TIMEOUT_S = 10.0

#: Delay before a failed connection attempt is retried.
RETRY_DELAY_S = 60.0

_LOOPBACK = "127.0.0.1"
_MAX_HOSTS = 4

#: The ports that an invitation may name. Lower ports are reserved for system services.
_PORTS = range(1024, 1 << 16)

#: Maximum number of connections and open invitations for one process.
_MAX_CONNECTIONS = 8

#: Maximum number of connections without a token on each port. A script may be allowed only 256 open files.
_MAX_UNAUTHENTICATED = 32

#: A peer's fetch requests are ignored while this many messages are queued for it.
_MAX_UNSENT_MESSAGES = 1 << 15

#: Early chunks may take a quarter of the free memory, or this many bytes if that is more.
_MIN_EARLY_BYTES = 64 << 20


def machine_id() -> str:
    """Return an id that is the same for all processes that could share memory."""
    user = ""
    with suppress(KeyError, OSError):
        user = getpass.getuser()
    facts = socket.gethostname(), boot_id() or own_hosts(), namespace("net"), namespace("pid"), user
    return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


@dataclass(slots=True)
class _Peer:
    #: There may be two channels, because both ends connect. Messages use the first one that is `greeted`.
    channels: list[PeerChannel] = field(default_factory=list)
    #: Set during a connection attempt. Messages without a channel are queued until the attempt ends.
    invitation: asyncio.Future[pb.Peer] | None = None
    waiting: list[tuple[pb.Peer, Array | None, Vector | None]] = field(default_factory=list)
    next_call_at: float = -math.inf
    last_failure_at: float = -math.inf
    is_unreachable: bool = False
    #: The tasks that call this peer or wait for it to accept an invitation.
    tasks: set[asyncio.Task[None]] = field(default_factory=set)


class Network:
    """Carries the messages of a participant. Belongs to the event loop.

    Args:
        to_server: sends a message and its payload on the current stream, without waiting.
    """

    def __init__(self, participant: Participant, to_server: Callable[[pb.TrainRequest, Array | None], None]) -> None:
        self._participant = participant
        self._to_server = to_server
        self.machine = machine_id()
        #: The address of the current stream.
        self.server = ""
        #: The bytes of vectors that were sent and received since the last `Progress`.
        self.sent = self.received = 0
        self._peers = defaultdict[str, _Peer](_Peer)
        #: The listening ports, by their addresses. A run on one machine opens no port to the network.
        self._ports: dict[str, DataPort] = {}
        self._max_early_bytes = max(_MIN_EARLY_BYTES, available_bytes() // 4)

    def call(self, name: str) -> None:
        """Connect to a process in the background, unless that was done or has failed recently."""
        peer = self._peers[name]
        if peer.invitation is None and time.monotonic() >= peer.next_call_at:
            peer.invitation = asyncio.get_running_loop().create_future()
            self._relay(name, pb.Peer(call=True))
            _start(peer, self._call(name, peer, peer.invitation))

    def send(self, name: str, message: pb.Peer, data: Array | None = None, whole: Vector | None = None) -> None:
        """Send a message to another process without waiting. Without a connection, the server relays it."""
        peer = self._peers[name]
        self.call(name)
        for channel in peer.channels:
            if channel.greeted.is_set():
                self.sent += channel.send(message, data, whole)
                return
        if peer.invitation is not None and not peer.is_unreachable:
            peer.waiting.append((message, data, whole))
        else:
            self._relay(name, message, data)

    def _relay(self, name: str, message: pb.Peer, data: Array | None = None) -> None:
        self.sent += 0 if data is None else data.size
        for part, payload in split(message, data):
            part.process = name
            self._to_server(pb.TrainRequest(peer=part), payload)

    def on_message(self, name: str, message: pb.Peer, payload: memoryview, whole: Vector | None = None) -> None:
        """Handle a message from a peer, or a message from the server about that peer."""
        peer = self._peers[name]
        match message.WhichOneof("kind"):
            case "piece":
                chunk = message.piece
                self.received = self.received + payload.nbytes
                data = np.frombuffer(payload, np.uint8) if whole is None else whole.values[chunk.start : chunk.stop]
                self._participant.on_chunk(name, chunk, data if data.flags.writeable else data.copy(), whole)
                if dropped := self._participant.trim_early(self._max_early_bytes):
                    self.report(broken=dropped)
            case "fetch" | "gone" if (
                len(peer.waiting) + sum(each.unsent for each in peer.channels) < _MAX_UNSENT_MESSAGES
            ):
                self._participant.on_fetch(name, message)
            case "call" if len(peer.tasks) + len(peer.channels) < _MAX_CONNECTIONS:
                _start(peer, self._invite(name, message.is_local))
            case "invitation" if peer.invitation and not peer.invitation.done():
                peer.invitation.set_result(message)
            case "left":
                self._forget(name)
                if peer.is_unreachable:
                    self.report()

    async def _invite(self, name: str, is_local: bool) -> None:
        hosts = [_LOOPBACK] if is_local else await self._own_hosts()
        host = _LOOPBACK if is_local else any_host()
        try:
            port = self._ports[host] = self._ports.get(host) or DataPort(host, 0, _MAX_UNAUTHENTICATED)
        except RequestError as error:
            warn_once(log, f"{error}. Gradients may have to pass through the server, which is slower")
            self._relay(name, pb.Peer(invitation=pb.Invitation()))
            return
        token = port.issue(self.server)
        try:
            self._relay(name, pb.Peer(invitation=pb.Invitation(hosts=hosts[:_MAX_HOSTS], port=port.port, token=token)))
            if (connection := await port.admit(token, RETRY_DELAY_S)) is not None:
                await self._open(name, connection, is_local)
        finally:
            port.revoke(token)

    async def _own_hosts(self) -> list[str]:
        """Return `Invitation.hosts`: the address towards the server, unless that is this machine or a tunnel."""
        with suppress(OSError, ValueError):
            host, port = split_address(self.server)
            [(*_, address), *_] = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
            local_host = host_towards(str(address[0]), port)
            if not ipaddress.ip_address(local_host).is_loopback:
                return ["", local_host] if local_host == address[0] else [local_host]
        return ["", *own_hosts()]

    async def _call(self, name: str, peer: _Peer, invited: asyncio.Future[pb.Peer]) -> None:
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                invitation = await invited
        except TimeoutError:
            # Retry later without marking the peer unreachable: a silent peer or server says nothing about the network.
            peer.next_call_at = time.monotonic() + RESPONSE_TIMEOUT_S
        else:
            was_unreachable, peer.is_unreachable = peer.is_unreachable, not await self._connect(name, invitation)
            peer.next_call_at = time.monotonic() + RETRY_DELAY_S if peer.is_unreachable else math.inf
            if was_unreachable != peer.is_unreachable:
                self.report()
        peer.invitation = None
        self._flush(name)

    async def _connect(self, name: str, message: pb.Peer) -> bool:
        invitation = message.invitation
        if invitation.port not in _PORTS or not is_safe_token(invitation.token, self.server):
            return False
        for host in invitation.hosts[:_MAX_HOSTS]:
            try:
                if host and _is_own_machine(host) and not message.is_local:
                    continue
                address = join_address(host, invitation.port) if host else self.server
                connection = await tcp.connect(address, invitation.port, invitation.token)
            except (OSError, ValueError):
                continue
            # Try no more hosts even if this fails, because a token must encrypt only one connection.
            return await self._open(name, connection, is_local=host == _LOOPBACK)
        return False

    async def _open(self, name: str, connection: Connection, is_local: bool) -> bool:
        channel = PeerChannel(
            connection, is_local, partial(self.on_message, name), partial(self._on_channel_lost, name)
        )
        self._peers[name].channels.append(channel)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await channel.greeted.wait()
        except TimeoutError:
            self._on_channel_lost(name, channel)
            return False
        if is_local and not channel.shares_memory:
            warn_once(log, "the processes of a machine cannot share memory here, so they use a slower connection")
        self._flush(name)
        return True

    def _flush(self, name: str) -> None:
        waiting, self._peers[name].waiting = self._peers[name].waiting, []
        for message, data, whole in waiting:
            self.send(name, message, data, whole)

    def _on_channel_lost(self, name: str, channel: PeerChannel) -> None:
        peer = self._peers.get(name)
        now = time.monotonic()
        if peer is None or channel not in peer.channels:
            return
        lost_channels = [*peer.channels] if channel.greeted.is_set() else [channel]
        for lost_channel in lost_channels:
            lost_channel.close()
            peer.channels.remove(lost_channel)
        if channel.greeted.is_set():
            # If connections keep breaking, delay the next attempt and relay through the server meanwhile.
            peer.next_call_at = peer.last_failure_at + RETRY_DELAY_S
            peer.last_failure_at = now
            self.report(broken=name)

    def report(self, broken: str = "") -> None:
        """Tell the server which processes are unreachable, and whose connection has just broken."""
        unreachable = [name for name, peer in self._peers.items() if peer.is_unreachable]
        self._to_server(pb.TrainRequest(connections=pb.Connections(unreachable=unreachable, broken=broken)), None)

    def rate(self) -> float:
        """Return the bytes per second of the fastest connection to another machine; 0 if unknown."""
        return max((each.rate() for peer in self._peers.values() for each in peer.channels), default=0.0)

    def _forget(self, name: str) -> None:
        peer = self._peers.pop(name)
        for task in peer.tasks:
            task.cancel()
        for channel in peer.channels:
            channel.close()

    def disconnect(self) -> None:
        """Close all connections, and withdraw all invitations."""
        for name in [*self._peers]:
            self._forget(name)

    def close(self) -> None:
        """Close all ports and connections."""
        self.disconnect()
        for port in self._ports.values():
            port.close()


def _is_own_machine(host: str) -> bool:
    """Return whether an address means "this machine" on every machine.

    Raises:
        ValueError: if it is not an IP address. A name could resolve to anything.
    """
    address = ipaddress.ip_address(host)
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified


def _start(peer: _Peer, work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.create_task(work)
    peer.tasks.add(task)
    task.add_done_callback(peer.tasks.discard)
    task.add_done_callback(_raise_if_failed)


def _raise_if_failed(task: asyncio.Task[None]) -> None:
    """Pass the error of a task to the exception handler of the event loop."""
    if not task.cancelled():
        task.result()
