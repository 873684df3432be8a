"""Carries the reports of ranks to the roster of their leader, over gRPC with the key of the run.

Only this program reads the messages, so they are JSON. Changing them still needs a new version of the protocol.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple

import grpc

from paramserver.launch.ranks.roles import Member, Role
from paramserver.launch.ranks.roster import Roster
from paramserver.wire.errors import ProtocolError, RequestError, from_rpc_error, status_code
from paramserver.wire.logs import warn_once
from paramserver.wire.security.keys import use_key_for
from paramserver.wire.transport.address import join_address, split_address
from paramserver.wire.transport.grpc_channels import add_port, open_channel, port_options, protocol_of
from paramserver.wire.transport.interfaces import host_towards
from paramserver.wire.versions import check_protocol

log = logging.getLogger(__name__)

_SERVICE = "paramserver.Rendezvous"
_METHOD = "Report"

#: How long a rank waits for the answer to a report.
_REPORT_TIMEOUT_S = 5.0


#: Returns the addresses at which the leader may be, the best first, and the key of the run. The key also distinguishes
#: the leader from other programs at an address.
Locate = Callable[[], tuple[Sequence[str], str]]


class Answer(NamedTuple):
    """The answer to a report."""

    role: Role
    #: The IP address at which this rank reaches the coordinator's machine.
    coordinator: str
    #: The IP address of this rank's machine on the same network.
    host: str
    key: str


@contextmanager
def serve(roster: Roster, listen: str, key: str) -> Iterator[int]:
    """Answer reports at `listen` until the block ends. Yield the port; 0 selects a free one.

    Raises:
        RequestError: if the port is in use.
    """

    def report(request: bytes, context: grpc.ServicerContext) -> bytes:
        try:
            check_protocol("the rank", protocol_of(context.invocation_metadata()))
        except ProtocolError as error:
            warn_once(log, f"a rank was refused: {error}")
            context.abort(status_code(error), str(error))
        return roster.report(Member.model_validate_json(request)).model_dump_json().encode()

    handler = grpc.method_handlers_generic_handler(_SERVICE, {_METHOD: grpc.unary_unary_rpc_method_handler(report)})
    with ThreadPoolExecutor(1, "rendezvous") as thread, ExitStack() as stack:
        server = grpc.server(thread, [handler], options=port_options())
        use_key_for(listen, key)
        stack.callback(use_key_for, listen, "")
        try:
            bound_port = add_port(server, listen, key_of=listen)
        except RuntimeError:
            raise RequestError(
                f"cannot listen for the other ranks on {listen}: the address is in use or not this machine's. Choose "
                "another MASTER_PORT or --listen"
            ) from None
        server.start()
        stack.callback(lambda: server.stop(_REPORT_TIMEOUT_S).wait())
        yield bound_port


class Reporter:
    """Sends the reports of one rank. It tries all addresses of the leader, and keeps the first one that works."""

    def __init__(self, locate: Locate) -> None:
        self._locate = locate
        self._key = ""
        #: The address that answered the last report, and the channel to it.
        self._connection: tuple[str, grpc.Channel] | None = None

    def __call__(self, member: Member) -> Answer | None:
        """Report, and return the answer; None if there is none.

        Raises:
            ProtocolError: if the leader speaks another protocol.
        """
        channels: dict[str, Any] = dict([self._connection]) if self._connection else self._open_all()
        self._connection = None
        request = member.model_dump_json().encode()
        method = f"/{_SERVICE}/{_METHOD}"
        calls: dict[str, Any] = {
            address: channel.unary_unary(method).future(request, _REPORT_TIMEOUT_S)
            for address, channel in channels.items()
        }
        try:
            for address, call in calls.items():
                if call.code() is grpc.StatusCode.FAILED_PRECONDITION:
                    raise from_rpc_error(call.exception(), address)
                with suppress(grpc.RpcError, OSError):
                    role = Role.model_validate_json(call.result())
                    host, port = split_address(address)
                    answer = Answer(role, host, host_towards(host, port), self._key)
                    if not role.refusal:
                        self._connection = address, channels.pop(address)
                    return answer
            return None
        finally:
            for channel in channels.values():
                channel.close()

    def close(self) -> None:
        """Close the connection to the leader."""
        if self._connection:
            self._connection[1].close()

    def _open_all(self) -> dict[str, grpc.Channel]:
        names, self._key = self._locate()
        channels = {}
        for address in dict.fromkeys(each for name in names for each in _resolve_address(name)):
            use_key_for(address, self._key)
            # Use a private subchannel pool, so that the new channel does not inherit an earlier channel's backoff.
            channels[address] = open_channel(address, [("grpc.use_local_subchannel_pool", 1)])
        return channels


def _resolve_address(address: str) -> list[str]:
    """Return an address with each of the IP addresses of its host; none if the name is unknown."""
    host, port = split_address(address)
    with suppress(OSError, UnicodeError):
        return [join_address(str(each[4][0]), port) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    return []
