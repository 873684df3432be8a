"""`ps.read`: θ for a program that takes no part in the job."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing

from numpy.typing import ArrayLike

from paramserver.pull_push.arrays import parse_row_keys
from paramserver.pull_push.calls import Calls
from paramserver.wire.errors import NotReady
from paramserver.wire.tensors.layout import Array
from paramserver.wire.transport.address import Server


def read(
    address: Server, name: str, *, rows: Mapping[str, ArrayLike] | None = None, timeout_s: float = 10.0
) -> dict[str, Array]:
    """Return the parameters of a job that `connect` has created, during training or after it.

    All values belong to one version of θ.

    Example:
        >>> import paramserver as ps
        >>> with ps.LocalCluster(workers=0) as cluster:
        ...     ps.connect(cluster.address, "line", init={"w": [1.0, 2.0]}, workers=1, rank=0).close()
        ...     ps.read(cluster.address, "line")
        {'w': array([1., 2.])}

    Args:
        address: as in `connect`. With several servers, the coordinator is enough.
        name: the name of the job.
        rows: integer keys of any shape, by the name of their table. Only these rows are copied and sent.
        timeout_s: how long to wait for the server, and for the job's first θ.

    Returns:
        With `rows`, an array of the shape `(*keys.shape, dim)` for each of these tables. Otherwise all tensors, and for
        each table `t` the rows that it stores: `t.keys`, shape (n,), and `t.rows`, shape (n, dim). Large tables are
        read-only views of a temporary file, so they need not fit in memory.

    Raises:
        JobFailed: if the server does not have the job.
        RequestError: if a table is unknown, or your key may not read the job.
        Unreachable: if no server answers in time.
    """
    with closing(Calls(address, timeout_s)) as calls:
        if rows is None:
            return calls.retry(lambda: calls.read(name, None), NotReady)[0]
        wanted = parse_row_keys(rows)
        distinct, _ = calls.retry(lambda: calls.read_rows(name, wanted), NotReady)
        return {table: keys.spread(distinct[table]).copy() for table, keys in wanted.items()}
