"""The admins' service: adds, lists and revokes named keys, and passes the list on to the followers."""

from __future__ import annotations

import logging

from paramserver.server.controller.remote.remote_partition import RemotePartition
from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.rpc.caller import AbortOnError, Context, caller_address, identity_of
from paramserver.server.storage.key_list import KeyList
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as rpc
from paramserver.wire.errors import NotSaved, RequestError
from paramserver.wire.logs import event
from paramserver.wire.security.keys import own_key
from paramserver.wire.security.named_keys import new_holder, new_named_key, signer_of

log = logging.getLogger(__name__)

SERVICE = "paramserver.v1.KeyService"


class KeyService(rpc.KeyServiceServicer):
    """Answers admins."""

    def __init__(self, keys: KeyList) -> None:
        self._keys = keys

    async def AddKey(self, request: pb.AddKeyRequest, context: Context) -> pb.AddKeyResponse:
        """Make a named key. The server does not keep its secret."""
        async with AbortOnError(context):
            holder = new_holder(request.name, request.role, self._keys.next_number())
            server_key = _server_key()
            text = new_named_key(server_key, holder)
            replaced = self._keys.entries.get(holder.name)
            self._keys.add(holder, signer_of(server_key), request.replace)
            if replaced is not None and not replaced.revoked_s:
                _log_change("revoked", replaced, context)
            _log_change("added", self._keys.entries[holder.name], context)
        return pb.AddKeyResponse(key=text)

    async def ListKeys(self, _request: pb.ListKeysRequest, context: Context) -> pb.ListKeysResponse:
        """Return the newest key of each name."""
        async with AbortOnError(context):
            signer = signer_of(_server_key())
        return pb.ListKeysResponse(keys=[entry for _, entry in sorted(self._keys.entries.items())], signer=signer)

    async def RevokeKey(self, request: pb.RevokeKeyRequest, context: Context) -> pb.RevokeKeyResponse:
        """Refuse a key from now on, and end its open calls."""
        async with AbortOnError(context):
            try:
                self._keys.revoke(request.name)
            except NotSaved as error:
                log.error("%s", error, extra=event("key_revoked", key=request.name, by=identity_of(context).name))
                raise
            _log_change("revoked", self._keys.entries[request.name], context)
        return pb.RevokeKeyResponse()


async def share_keys(keys: KeyList, jobs: JobManager) -> None:
    """Send the list to each follower when it connects and when the list changes, until cancelled."""

    def send(remotes: set[RemotePartition]) -> None:
        # No need to send an empty list, since followers start with one.
        if not keys.entries:
            return
        for remote in remotes:
            remote.send(pb.FollowRequest(keys=pb.KeyEntries(keys=keys.entries.values())))

    informed: set[RemotePartition] = set()
    keys.on_change.append(lambda: send(informed))
    while True:
        following = {remote for remote in jobs.followers.remotes if remote.is_following}
        send(following - informed)
        informed = following
        await jobs.changed.wait()


def _server_key() -> bytes:
    if (key := own_key()) is None:
        raise RequestError("this server runs with --insecure, so it has no keys and everybody is an admin")
    return key


def _log_change(change: str, entry: pb.KeyEntry, context: Context) -> None:
    admin = identity_of(context).name
    address = caller_address(context)
    fields = event(f"key_{change}", key=entry.name, role=entry.role, by=admin, address=address)
    log.info("key %s (role %s) was %s by %s, %s", entry.name, entry.role, change, admin, address, extra=fields)
