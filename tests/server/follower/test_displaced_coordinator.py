"""A coordinator notices that it was displaced, even if it has no commands to send."""

from __future__ import annotations

import asyncio

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import PROTOCOL
from tests.support.server.several_servers import DEADLINE_S, Call, Servers


def test_a_coordinator_retakes_the_lead_after_a_late_message_from_its_predecessor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        async with asyncio.timeout(DEADLINE_S):
            servers = Servers(2)
            monkeypatch.setattr("paramserver.server.jobs.followers.RemotePartition", servers.link)
            follower = servers._jobs[1]
            try:
                while not servers.coordinator.followers.all_connected:
                    await asyncio.sleep(0.001)
                before = servers.coordinator.cluster
                # A dead coordinator's message arrives after that of its replacement.
                late = Call(follower)
                await late.write(
                    pb.FollowRequest(lead=pb.Lead(protocol=PROTOCOL, partition=1, partitions=2, cluster=b"late"))
                )
                assert (await late.read()).HasField("following")
                assert follower.cluster == b"late"
                late.cancel()
                while servers.coordinator.cluster == before or not servers.coordinator.followers.all_connected:
                    await asyncio.sleep(0.001)
                assert follower.cluster == servers.coordinator.cluster
            finally:
                await servers.close()

    asyncio.run(run())
