"""The first parameters of a job, which a worker computes and sends in chunks."""

from __future__ import annotations

import logging

import numpy as np

from paramserver.server.engine import events as ev
from paramserver.server.partition.embeddings.tablestore import TableStore
from paramserver.server.partition.optimizers import make_optimizer
from paramserver.server.partition.store import Store
from paramserver.server.partition.update import Updater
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
    """Receive a chunk of the first parameters: a part of the vector or of the optimizer's state, or table rows.

    Returns:
        A store once all chunks have arrived. Until then, or if something is wrong, the event for the engine.
    """
    try:
        if initial.offset == 0 and not initial.count:
            session.initial = _begin(initial, job, methods, partition, total_steps)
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
        store = Store(job, methods, draft.layout, draft.theta, total_steps, draft.tables)
        _copy_state(draft, store.updater)
        return store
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


def _begin(initial: pb.Initial, job: Job, methods: Methods, partition: int, total_steps: int) -> InitialInProgress:
    whole = Layout.from_proto(initial.tensors, job.train.dtype)
    layout = partition_layouts(whole, job)[partition]
    declared_tables = tables_from_proto(initial.tables, (tensor.name for tensor in whole.tensors))
    if not whole.size and not declared_tables:
        raise TensorError("the parameters have no elements")
    if job.program is not None and (whole.tensors, declared_tables) != (layout_of(job).tensors, tables_of(job)):
        raise TensorError("the parameters have other names or shapes than the job")
    _check_state(initial, job, methods)
    tables = TableStore(job, declared_tables, total_steps, partition) if declared_tables else None
    return InitialInProgress(layout, tables, initial.rows, tuple(initial.optimizer_state), initial.earlier_updates)


def _check_state(initial: pb.Initial, job: Job, methods: Methods) -> None:
    """Check that the job's optimizer can continue from the state that the first chunk announces."""
    if not initial.optimizer_state and not initial.earlier_updates:
        return
    if job.optimizer.uses_line_search or job.privacy is not None:
        raise TensorError("a job with lbfgs or privacy cannot continue from the state of an earlier optimizer")
    if methods.optimizer is None:
        names = [*initial.optimizer_state]
        expected = [*make_optimizer(job.optimizer, False).init(0, job.train.dtype)._fields]
    else:
        # A worker need not have the user's class, so it may not know the order.
        names = sorted(initial.optimizer_state)
        expected = sorted(getattr(methods.optimizer, "state", ()))
    if names != expected:
        raise TensorError(
            f"the earlier optimizer has the state {names[:10]}, but {job.optimizer.name} has "
            f"{expected}: to start without that state, name a saved model as task.start"
        )


def _copy_state(draft: InitialInProgress, updater: Updater) -> None:
    """Give an updater the optimizer's state that has arrived."""
    updater.earlier_updates = draft.earlier_updates
    if draft.state:
        arrays = np.frombuffer(draft.state, draft.layout.dtype).reshape(-1, draft.layout.size)
        for name, values in zip(draft.state_names, arrays, strict=True):
            getattr(updater.state, name)[:] = values


def _receive_values(draft: InitialInProgress, offset: int, payload: memoryview) -> None:
    layout = draft.layout
    values = np.empty(0, layout.dtype)
    if layout.size:
        # A chunk must end within the array in which it begins.
        end = min(draft.size, (offset // layout.size + 1) * layout.size)
        values = read_values(payload, layout.dtype, offset, end)
    if offset < draft.received:
        # A duplicate chunk.
        return
    if offset != draft.received:
        raise TensorError(f"initial parameters came with offset {offset}, {draft.received} is expected")
    is_state = 0 < layout.size <= offset
    if not is_finite(values):
        fault = layout.describe_not_finite(offset % layout.size, values)
        raise TensorError(f"in the optimizer's state, {fault}" if is_state else fault)
    if is_state:
        draft.state += values.data
    else:
        # Write straight to the final location. Keeping the messages would double the memory.
        draft.theta = draft.theta or SharedVectorWriter(layout.size, layout.dtype)
        draft.theta.append(values)
    draft.received += values.size


def _receive_rows(draft: InitialInProgress, initial: pb.Initial, payload: memoryview) -> None:
    """Add initial rows to an embedding table."""
    if draft.tables is None:
        raise TensorError("the initial parameters hold rows of tables, but the job has no tables")
    has_state = bool(draft.state_names or draft.earlier_updates)
    if (parsed := draft.tables.parse_rows(initial, payload, draft.arrived[initial.table], has_state)) is not None:
        _, rows = parsed
        draft.tables.insert(initial.table, *rows)
        draft.arrived[initial.table] += initial.count
        draft.row_bytes += rows.rows.nbytes
        if shortage := draft.tables.memory_shortage():
            raise MemoryError(f"the server {shortage}")
