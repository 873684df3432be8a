"""MXNet's KVStore as a `Worker` of `benchmarks.kvstore`. Variables that begin with `DMLC_` tell it where its peers are.

Dense tensors stay in MXNet's own arrays, so it copies less than a program with numpy arrays would.
"""

from __future__ import annotations

from typing import Any

import mxnet as mx
import numpy as np

from benchmarks.kvstore.plan import EPSILON, LEARNING_RATE, Load, Setup
from benchmarks.kvstore.process import Array, first_theta, pause


class MxnetWorker:
    """A worker of `dist_sync` or `dist_async`. The optimizer runs on the servers."""

    def __init__(self, setup: Setup) -> None:
        self._store = mx.kv.create(f"dist_{setup.mode}")
        settings = {"learning_rate": LEARNING_RATE, "rescale_grad": 1 / setup.workers if setup.mode == "sync" else 1}
        if setup.optimizer == "adagrad":
            # MXNet adds epsilon inside the square root.
            settings["eps"] = EPSILON**2
        self._store.set_optimizer(mx.optimizer.create(setup.optimizer, **settings))
        self._names = list(range(setup.tensors))
        self._shape = setup.size, setup.dim
        if setup.dim:
            self._pulled = [mx.nd.sparse.zeros("row_sparse", self._shape) for _ in self._names]
            first = self._pulled[0]
            if self._store.rank == 0:
                first = self._sparse(mx.nd.zeros(self._shape), _wrap(np.arange(setup.size)))
            self._store.init(self._names, [first] * setup.tensors)
        else:
            self._theta = [mx.nd.array(values) for values in first_theta(setup).values()]
            self._store.init(self._names, self._theta)
        #: Kept until the next step, as a program would keep them.
        self._rows: Any = None

    def _sparse(self, rows: Any, keys: Any) -> Any:
        return mx.nd.sparse.row_sparse_array((rows, keys), shape=self._shape)

    def _pull(self, keys: list[Any]) -> list[Any]:
        for name, each in enumerate(keys):
            self._store.row_sparse_pull(name, out=self._pulled[name], row_ids=each)
        return [pulled.data for pulled in self._pulled]

    def dense_step(self, load: Load) -> None:
        self._store.pushpull(self._names, self._theta, out=self._theta)
        pause(load)
        mx.nd.waitall()

    def rows_step(self, load: Load, keys: Array, gradient: Array) -> None:
        if load.distribution == "sorted":
            distinct = [_wrap(keys) for _ in self._names]
            self._rows = [rows.asnumpy() for rows in self._pull(distinct)]
            sums = [_wrap(gradient) for _ in self._names]
        else:
            merged = [np.unique(keys, return_inverse=True) for _ in self._names]
            distinct = [_wrap(each) for each, _ in merged]
            places = [_wrap(each) for _, each in merged]
            sums = [self._spread_and_sum(*each, gradient) for each in zip(self._pull(distinct), places, strict=True)]
        self._store.push(self._names, list(map(self._sparse, sums, distinct)))

    def _spread_and_sum(self, rows: Any, places: Any, gradient: Array) -> Any:
        """Give each key of the batch its row, and return the gradient of each distinct key."""
        rows.attach_grad()
        with mx.autograd.record():
            spread = mx.nd.Embedding(places, rows, *rows.shape)
        self._rows = spread.asnumpy()
        spread.backward(_wrap(gradient))
        return rows.grad

    def finish(self) -> None:
        mx.nd.waitall()

    def result(self, keys: Array | None) -> Any:
        return (self._theta if keys is None else self._pull([_wrap(keys)] * len(self._names)))[0].asnumpy()


def _wrap(array: Array) -> Any:
    return mx.nd.array(array, dtype=array.dtype)
