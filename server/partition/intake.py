"""Turns the bytes of a push into a checked gradient, or into the event that refuses it.

These functions only return events; the caller feeds them to the engine.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.partition.embeddings.tablestore import Parts
from paramserver.server.partition.norms import squared_norm
from paramserver.server.partition.round_sum import Held
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import PushInProgress, Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError, TensorError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Array, Layout, is_finite, read_values

#: A worker may have this many slots for partial sums, besides two for each shard.
_SPARE_SLOTS = 32


class Received(NamedTuple):
    """A complete gradient, or sum of gradients, with valid values."""

    header: ev.GradientHeader
    values: Held
    #: Gradients of embedding table rows for each of its shards; empty if the job has no tables.
    rows: Sequence[Parts] = ()


class Admission(Protocol):
    """The engine's admission checks, see `Engine`."""

    phase: str
    total_steps: int

    @property
    def ended(self) -> bool:
        """Whether the job is over."""

    def check(self, worker: str, shard: int, term: int, step: int) -> ev.Refuse | None:
        """Return why a message about (shard, step) is refused; None if it is accepted."""

    def check_gradient(self, c: ev.GradientHeader) -> ev.Refuse | None:
        """Return why a gradient is refused; None if it counts."""


def split_pushes(worker: str, pushes: Sequence[pb.Push], payload: memoryview) -> list[tuple[pb.Push, memoryview]]:
    """Return the gradients of one message, each with its part of the payload.

    Raises:
        ProtocolError: if there are none, two are for one shard, or the payload has a wrong length.
    """
    share, rest = divmod(payload.nbytes, len(pushes)) if pushes else (0, 1)
    if rest:
        raise ProtocolError(f"worker {worker} sent {payload.nbytes} bytes for {len(pushes)} gradients")
    if len({push.shard for push in pushes}) < len(pushes):
        raise ProtocolError(f"worker {worker} sent two gradients for one shard in one message")
    return [(push, payload[index * share : (index + 1) * share]) for index, push in enumerate(pushes)]


def receive_push(
    session: Session, push: pb.Push, payload: memoryview, engine: Admission, store: Store | None, job: Job
) -> Received | ev.Event | None:
    """Receive a gradient, or one chunk of it.

    Returns:
        The gradient once it is complete; before that, or if something is wrong, the event for the engine; None if
        the chunk is ignored.
    """
    session.received += payload.nbytes
    session.totals.received += payload.nbytes
    c = header_of(session.name, push)
    name = (c.shard, c.term, c.step)
    if push.offset == 0:
        session.discarding, session.push = None, PushInProgress(c)
        if store is not None and store.tables is not None:
            counts = push.rows, *(addend.rows for addend in push.rest)
            claimed = (session.rows.claim(each.shard, each.term, each.step) for each in (c, *c.rest))
            session.push.rows = list(zip(claimed, counts, strict=True))
        # A gradient that fits in one message is checked only once it is complete. For a longer one, the first chunk
        # decides whether the other chunks are discarded.
        is_complete = push.shared or (store is not None and payload.nbytes == _nbytes(store, c.step))
        if not is_complete and engine.check_gradient(c) is not None:
            session.discarding, session.push = name, None
            # The engine repeats the check and counts the refusal.
            return ev.Pushed((c,))
    if session.discarding == name:
        return None
    current = session.push
    if push.offset and current is not None and current.name == name and push.offset < current.next_offset:
        # A duplicate chunk.
        return None
    if push.offset and current is None and engine.check(c.worker, *name) is not None:
        # A late chunk of a gradient that was counted or refused before.
        session.discarding = name
        return ev.Pushed((c,))
    try:
        received = _receive_values(session, push, payload, engine, store, job)
    except TensorError as error:
        session.push, session.discarding = None, name
        reason = f"push of worker {session.name}, shard {c.shard}, step {c.step}: {error}"
        return ev.Misbehaved(session.name, c.shard, c.step, reason, error.fault)
    if received is None:
        return ev.Heartbeat(session.name)
    session.push = None
    return received


def header_of(worker: str, push: pb.Push) -> ev.GradientHeader:
    """Return what the engine needs to know of a push."""
    step, version = push.step, push.version
    c = ev.GradientHeader(worker, push.shard, push.term, step, version, push.samples, push.loss, _denominator(push))
    if not push.rest:
        return c
    rest = (
        ev.GradientHeader(worker, shard, each.term, step, version, each.samples, each.loss, _denominator(each))
        for shard, each in enumerate(push.rest, push.shard + 1)
    )
    return c._replace(rest=tuple(rest))


def _denominator(message: pb.Push | pb.Addend) -> float | None:
    return message.denominator if message.HasField("denominator") else None


def _nbytes(store: Store, step: int) -> int:
    return store.theta.nbytes if store.decoder is None else store.decoder.nbytes(step)


def _receive_values(
    session: Session, push: pb.Push, payload: memoryview, engine: Admission, store: Store | None, job: Job
) -> Received | None:
    """Receive the values of a chunk. Return the gradient if this was its last chunk.

    Raises:
        TensorError: if this is not the chunk that comes next.
    """
    current = session.push
    if store is None:
        raise TensorError("a push came before the parameters were initialised")
    if current is None or (push.offset and current.name != (push.shard, push.term, push.step)):
        raise TensorError(f"a push must begin at offset 0, this one came with offset {push.offset}")
    if push.rows and store.tables is None:
        raise TensorError(f"the push comes with {push.rows} rows of tables, but the job has no tables")
    # Use the header of the first chunk, because that is the one that was checked.
    c = current.header
    if push.shared:
        # The worker could change shared memory before the write-ahead log has it on disk.
        current.chunks = [_read_shared(session, push.slot, store, copies=job.server.durability == "log")]
    elif store.layout.size:
        store.release_messages()
        if not _receive_chunk(current, push.offset, payload, store, store.chunk_for(session.has_channel)):
            return None
    values = _in_blocks(current.chunks, store)
    if job.train.refuse_norm:
        _check_norm(store.layout, c, values.blocks, job.train.refuse_norm)
    if not current.rows:
        return Received(c, values)
    # If the engine is about to refuse the gradient, its rows were discarded, so do not report them as missing.
    is_refused = engine.check_gradient(c) is not None
    return Received(c, values, [{} if is_refused else rows.parts(count) for rows, count in current.rows])


def _in_blocks(chunks: list[Array], store: Store) -> Held:
    if store.decoder is None or store.decoder.covering is None:
        return Held(
            store.cut(chunks[0]) if len(chunks) == 1 else [block for values in chunks for block in store.cut(values)]
        )
    covering = chunks[0] if len(chunks) == 1 else np.concatenate(chunks)
    return Held(store.cut(covering[store.decoder.before :][: store.layout.size]), covering)


def _receive_chunk(current: PushInProgress, offset: int, payload: memoryview, store: Store, chunk: int) -> bool:
    """Receive a chunk of a gradient; return whether it was the last."""
    size, decoder, step = store.layout.size, store.decoder, current.header.step
    if decoder is None:
        values = read_values(payload, store.layout.dtype, offset, size)
        if not values.flags.aligned:
            # Small chunks are usually unaligned. Copying one is several times faster than computing on it unaligned.
            values = values.copy()
        finite = is_finite(values)
    else:
        size = decoder.size(step)
        values, finite = decoder.read(payload, offset, step, chunk)
    count = values.size
    if offset != current.next_offset or count != min(chunk, size - offset):
        raise TensorError(
            f"a chunk of {count} values came at offset {offset}; "
            f"{min(chunk, size - current.next_offset)} values at offset {current.next_offset} are expected"
        )
    if not finite:
        start = offset if decoder is None else offset - decoder.before
        raise TensorError(store.layout.describe_not_finite(start, values), "not_finite")
    current.next_offset += count
    current.chunks.append(values)
    if current.next_offset < size:
        return False
    if decoder is not None:
        current.chunks = decoder.whole(current.chunks, current.header.shard, step)
    return True


def _read_shared(session: Session, slot: int, store: Store, copies: bool) -> Array:
    """Return the part of a worker's slot that a message would have carried."""
    if slot not in session.slots:
        raise TensorError(f"the gradient is in slot {slot}, but the worker has offered none with this number")
    layout, decoder = store.layout, store.decoder
    place = (decoder and decoder.covering) or slice(layout.start, layout.start + layout.size)
    values = session.slots[slot].values[place]
    if copies:
        values = values.copy()
    if where := store.find_not_finite(values if decoder is None else values[decoder.before :][: layout.size]):
        raise TensorError(where, "not_finite")
    return values


def _check_norm(layout: Layout, c: ev.GradientHeader, blocks: list[Array], refuse_norm: float) -> None:
    whole = np.concatenate([np.empty(0, layout.dtype), *blocks])
    norm = math.sqrt(squared_norm(layout, whole)) / (c.weight if c.weight > 0 else 1)
    if norm > refuse_norm:
        raise TensorError(f"the mean gradient has norm {norm:.6g}, refuse_norm is {refuse_norm:g}", "norm")


def receive_rows(
    session: Session, push: pb.PushRows, payload: memoryview, engine: Admission, store: Store | None
) -> ev.Event | None:
    """Receive gradients of table rows, which travel ahead of their push; return the event for the engine."""
    session.received += payload.nbytes
    session.totals.received += payload.nbytes
    if engine.check(session.name, push.shard, push.term, push.step) is not None:
        # The push that follows is refused with the reason.
        return None
    if store is None or store.tables is None:
        reason = f"rows of worker {session.name}, shard {push.shard}, step {push.step}: the job has no tables"
        return ev.Misbehaved(session.name, push.shard, push.step, reason)
    session.rows.add(push, payload, store.tables)
    return ev.Heartbeat(session.name)


def open_slot(session: Session, slot: pb.Slot, store: Store | None, shards: int) -> None:
    """Map the shared memory in which a worker writes gradients.

    Raises:
        ProtocolError: if the worker does not share memory with this server, or the slot cannot be used.
    """
    if session.memory is None or store is None:
        raise ProtocolError(f"worker {session.name} offers a slot without sharing memory with this server")
    if slot.number not in session.slots and len(session.slots) >= (most := 2 * shards + _SPARE_SLOTS):
        raise ProtocolError(f"worker {session.name} offers more than {most} slots, the limit for {shards} shards")
    session.slots[slot.number] = session.memory.receive(slot.memory, store.layout.whole.size, store.layout.dtype)
    session.slots[slot.number].close()
