"""The first parameters of a job, which a worker computes and sends in chunks."""

from __future__ import annotations

import logging

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.store import Store
from paramserver.server.partition.worker_session import InitialInProgress, Session
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError, ModelError, TensorError, failure_kind
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.program import layout_of, tables_of
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import tables_from_proto
from paramserver.wire.tensors.layout import Layout, is_finite, read_values
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.wire.transport.shared_memory import SharedVectorWriter

log = logging.getLogger(__name__)


def receive_parameters(
    session: Session,
    initial: pb.Initial,
    payload: memoryview,
    job: Job,
    methods: Methods,
    partition: int,
    total_steps: int,
) -> Store | ev.Event:
    """Receive a chunk of the first parameters: a part of the vector, or rows of an embedding table.

    Returns:
        A store once all chunks have arrived. Until then, or if something is wrong, the event for the engine.
    """
    try:
        if initial.offset == 0 and not initial.count:
            session.initial = _begin(initial, job, partition, total_steps)
        draft = session.initial
        if draft is None:
            raise TensorError(f"initial parameters came with offset {initial.offset}, 0 is expected")
        if initial.count:
            _receive_rows(draft, initial, payload)
        else:
            _receive_values(draft, initial.offset, payload)
    except (TensorError, JobError) as error:
        return ev.Failed(session.name, str(error))
    except (OSError, MemoryError) as error:
        return _out_of_memory(session, error)
    if not draft.is_complete:
        return ev.Heartbeat(session.name)
    assert draft.theta is not None
    try:
        return Store(job, methods, draft.layout, draft.theta, total_steps, draft.tables)
    except (OSError, MemoryError) as error:
        return _out_of_memory(session, error)
    except (JobError, ModelError) as error:
        return ev.Broken(str(error), failure_kind(error))
    except Exception as error:
        # The parameters are fine. The usual cause is a numba version that is incompatible with other packages.
        log.exception("the job cannot start")
        return ev.Broken(f"the server cannot start with the parameters: {type(error).__name__}: {error}")
    finally:
        session.initial = None


def _out_of_memory(session: Session, error: Exception) -> ev.Broken:
    draft = session.initial
    session.initial = None
    size = "the" if draft is None else f"{draft.layout.size:,}"
    rows = "" if draft is None or not draft.rows else f" and {draft.rows:,} rows of tables"
    return ev.Broken(f"there is no room for {size} parameters{rows}: {error}")


def _begin(initial: pb.Initial, job: Job, partition: int, total_steps: int) -> InitialInProgress:
    whole = Layout.from_proto(initial.tensors, job.train.dtype)
    layout = partition_layouts(whole, job)[partition]
    declared_tables = tables_from_proto(initial.tables, (tensor.name for tensor in whole.tensors))
    if not whole.size and not declared_tables:
        raise TensorError("the parameters have no elements")
    if job.program is not None and (whole.tensors, declared_tables) != (layout_of(job).tensors, tables_of(job)):
        raise TensorError("the parameters have other names or shapes than the job")
    tables = TableStore(job, declared_tables, total_steps, partition) if declared_tables else None
    return InitialInProgress(layout, tables, initial.rows)


def _receive_values(draft: InitialInProgress, offset: int, payload: memoryview) -> None:
    layout = draft.layout
    values = np.empty(0, layout.dtype)
    if layout.size:
        values = read_values(payload, layout.dtype, offset, layout.size)
    written = 0 if draft.theta is None else draft.theta.written
    if offset < written:
        # A duplicate chunk.
        return
    if offset != written:
        raise TensorError(f"initial parameters came with offset {offset}, {written} is expected")
    if not is_finite(values):
        raise TensorError(layout.describe_not_finite(offset, values))
    # Write straight to the final location. Keeping the messages would double the memory.
    draft.theta = draft.theta or SharedVectorWriter(layout.size, layout.dtype)
    draft.theta.append(values)


def _receive_rows(draft: InitialInProgress, initial: pb.Initial, payload: memoryview) -> None:
    """Add initial rows to an embedding table."""
    if draft.tables is None:
        raise TensorError("the initial parameters hold rows of tables, but the job has no tables")
    if rows := draft.tables.parse_rows(initial, payload, draft.arrived[initial.table]):
        draft.tables.insert(initial.table, *rows)
        draft.arrived[initial.table] += initial.count
        if shortage := draft.tables.memory_shortage():
            raise MemoryError(f"the server {shortage}")
