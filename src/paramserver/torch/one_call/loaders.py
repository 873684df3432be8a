"""The data of `paramserver.torch.train` as `DataLoader`s. Those that the user has made are used as they are."""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from numbers import Real
from typing import Any, TypeAlias

import numpy as np
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    SequentialSampler,
    SubsetRandomSampler,
    TensorDataset,
    default_collate,
)

from paramserver.client.defaults import BATCH_SIZE
from paramserver.models.framework_model import BLOCK
from paramserver.torch.loop.batches import check_loader
from paramserver.torch.model.arguments import take_batch_size
from paramserver.torch.model.examples import TorchExamples, examples_of, rows_of_loader
from paramserver.training.settings.held_out import hold_out
from paramserver.wire.errors import DataError

Loader: TypeAlias = DataLoader[Any]


def loaders_of(data: Any, scored: Mapping[str, Any], batch_size: int | None, seed: int) -> dict[str, Loader]:
    """Return the loader for `training`, and one for each of `scored` that is not None.

    Args:
        data: tensors or arrays (X, y), a `Dataset` or a `DataLoader`.
        scored: data of the same kind, or a share of the rows of `data`, by the name of the argument.
        batch_size: the rows of a step, unless `data` is a loader; 0 means all.
        seed: decides which rows are held out.

    Raises:
        RequestError: if some data cannot be used.
    """
    if isinstance(data, DataLoader):
        training = check_loader(data)
        if batch_size is not None:
            take_batch_size(data, {"batch_size": batch_size})
    else:
        training = _loader_of(examples_of(data), BATCH_SIZE if batch_size is None else batch_size, shuffle=True)
    loaders = {"training": training}
    if shares := {name: float(each) for name, each in scored.items() if isinstance(each, Real)}:
        loaders = _held_out(training, shares, seed)
    for name, each in scored.items():
        if isinstance(each, DataLoader):
            loaders[name] = check_loader(each)
        elif each is not None and name not in shares:
            loaders[name] = _loader_of(examples_of(each, names=examples_in(training).names), BLOCK, shuffle=False)
    for name, loader in loaders.items():
        if not count_batches(loader):
            raise DataError(f"the {name} data have no examples{', or fewer than a batch' * loader.drop_last}")
    return loaders


def count_batches(loader: Loader) -> int:
    """Return the number of batches in an epoch."""
    sampler: Any = loader.batch_sampler
    return len(sampler) if hasattr(sampler, "__len__") else sum(1 for _ in sampler)


def batch_rows(loader: Loader) -> int:
    """Return the number of rows in the first batch."""
    return len(next(iter(loader.batch_sampler)))


def examples_in(loader: Loader) -> TorchExamples:
    """Return all examples of a loader's dataset."""
    if isinstance(loader.dataset, _Rows):
        return loader.dataset.examples
    if type(loader.dataset) is TensorDataset and loader.collate_fn is default_collate:
        return examples_of(loader.dataset)
    return TorchExamples(loader.dataset, None, loader.collate_fn)


def first_batches(loader: Loader, count: int) -> Loader:
    """Return a loader that ends after `count` batches."""
    return _with(loader, batch_sampler=_First(loader, count))


def _with(loader: Loader, **attributes: Any) -> Loader:
    copied = copy.copy(loader)
    # A `DataLoader` refuses to have them set.
    vars(copied).update(attributes)
    return copied


def _held_out(loader: Loader, shares: Mapping[str, float], seed: int) -> dict[str, Loader]:
    for name, share in shares.items():
        if not 0 < share < 1:
            raise DataError(f"{name} is {share:g}; data or a share of the rows is expected, such as {name}=0.2")
    if (rows := rows_of_loader(loader)) is None:
        raise DataError(
            f"{min(shares)} cannot hold out rows, because the DataLoader's sampler chooses them: split the dataset "
            "with random_split, and pass the parts"
        )
    left, parts = hold_out(rows, shares, seed)
    order = left.tolist() if type(loader.sampler) is SequentialSampler else SubsetRandomSampler(left.tolist())
    samplers = {"training": order} | {name: part.tolist() for name, part in parts.items()}
    return {
        name: _with(
            loader,
            sampler=sampler,
            batch_sampler=BatchSampler(sampler, loader.batch_size, loader.drop_last and name == "training"),
        )
        for name, sampler in samplers.items()
    }


def _loader_of(examples: TorchExamples, batch_size: int, shuffle: bool) -> Loader:
    size = batch_size or len(examples) or 1
    return DataLoader(_Rows(examples), size, shuffle=shuffle and len(examples) > size, collate_fn=_unchanged)


class _Rows:
    """A dataset that returns whole batches, which is much faster for tensors than stacking their rows."""

    def __init__(self, examples: TorchExamples) -> None:
        self.examples = examples

    def __len__(self) -> int:
        return len(self.examples)

    def __getitems__(self, rows: Sequence[int]) -> Any:
        return self.examples.take(np.asarray(rows, np.int64))


class _First:
    """A batch sampler with the first batches of a loader."""

    def __init__(self, loader: Loader, count: int) -> None:
        self._batches: Any = loader.batch_sampler
        self._count = count
        #: A run seeds the generators that it finds under these names.
        self.sampler, self.generator = (getattr(self._batches, name, None) for name in ("sampler", "generator"))

    def __iter__(self) -> Iterator[Any]:
        return islice(self._batches, self._count)


def _unchanged(batch: Any) -> Any:
    return batch
