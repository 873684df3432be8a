"""Reads batches of examples as a PyTorch `DataLoader` does, from tensors or from a `Dataset`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    default_collate,
)

from paramserver.models.array_examples import as_array, inputs_and_targets
from paramserver.models.examples import Examples, rows_in, tree_leaves, tree_map
from paramserver.torch.model.random_numbers import seeded
from paramserver.wire.errors import DataError

#: The names that Hugging Face datasets give to targets.
TARGET_KEYS = ("labels", "label")

Tree = Any


class TorchExamples(Examples):
    """Examples that are passed to a module unconverted.

    Args:
        source: tensors with one row for each example, or pairs and dicts of them; or a `Dataset`.
        rows: the numbers of the examples to use; None: all.
        collate: makes a batch of a list of examples. None for tensors.
        names: see `Examples.names`.
        needs_targets: whether the last part of each example must be its target.
    """

    def __init__(
        self,
        source: Tree,
        rows: NDArray[np.int64] | None = None,
        collate: Callable[[list[Any]], Any] | None = None,
        names: Sequence[str] = (),
        needs_targets: bool = True,
    ) -> None:
        self._source = source
        self._rows = rows
        self._collate = collate
        self.names = names
        #: False if the module returns its own loss.
        self.needs_targets = needs_targets
        self._label_type = ""
        self._is_column = False

    @property
    def are_in_memory(self) -> bool:
        """Whether the examples are tensors, rather than a `Dataset`."""
        return self._collate is None

    @cached_property
    def has_repeats(self) -> bool:
        """Whether an example occurs twice in any combination of `Subset`, `ConcatDataset` and slices of tensors."""
        origins = _origins(self._source)[slice(None) if self._rows is None else self._rows]
        return len(np.unique(origins, axis=0)) < len(origins)

    def __len__(self) -> int:
        if self._rows is not None:
            return len(self._rows)
        return rows_in(self._source) if self._collate is None else len(self._source)

    def read(self, rows: NDArray[np.int64]) -> Any:
        """Return a batch as a `DataLoader` yields it."""
        chosen = rows if self._rows is None else self._rows[rows]
        if self._collate is None:
            index = torch.from_numpy(np.ascontiguousarray(chosen))
            return tree_map(
                lambda leaf: leaf[index] if isinstance(leaf, torch.Tensor) else torch.from_numpy(leaf[chosen]),
                self._source,
            )
        return self._collate(self._items(chosen.tolist()))

    def _items(self, numbers: list[int]) -> Any:
        if hasattr(self._source, "__getitems__"):
            return self._source.__getitems__(numbers)
        return [self._source[number] for number in numbers]

    def read_each_seeded(self, rows: NDArray[np.int64]) -> Any:
        """Return a batch in which an example's random transforms do not depend on the other examples."""
        if self._collate is None:
            return self.read(rows)
        items = []
        for number in (rows if self._rows is None else self._rows[rows]).tolist():
            with seeded(number):
                items += self._items([number])
        return self._collate(items)

    def read_seeded(self, rows: NDArray[np.int64]) -> Any:
        """Return these examples, with the same random transforms in every process."""
        with seeded(0):
            return self.read(rows)

    def only(self, rows: NDArray[np.int64]) -> Self:
        """Return some of the examples, without reading them."""
        chosen = rows if self._rows is None else self._rows[rows]
        return type(self)(self._source, chosen, self._collate, self.names, self.needs_targets)

    @property
    def label_type(self) -> str:
        """The type of the targets, "whole" or "float", judged by the first example."""
        if not self._label_type:
            # Two rows, because a `collate_fn` may mix them.
            first = self.read(np.zeros(2, np.int64))
            target = None if not self.needs_targets and not has_target(first) else split(first)[1]
            is_float = not isinstance(target, torch.Tensor) or target.is_floating_point()
            self._label_type = "float" if is_float else "whole"
            self._is_column = isinstance(target, torch.Tensor) and target.shape[1:] == (1,)
        return self._label_type

    @property
    def label_is_column(self) -> bool:
        """Whether the targets of a batch have the shape (n, 1), judged together with `label_type`."""
        return bool(self.label_type) and self._is_column


def _origins(data: Any) -> NDArray[np.int64]:
    """Return where each example is stored, shape (n, 2). Each row is (0, address) or (id of the dataset, index)."""
    if isinstance(data, Subset):
        return _origins(data.dataset)[np.asarray(data.indices, np.int64)]
    if isinstance(data, ConcatDataset):
        return np.concatenate([_origins(each) for each in data.datasets])
    if isinstance(data, list):
        return np.array([(0, id(each)) for each in data], np.int64).reshape(-1, 2)
    inner: Any = getattr(data, "dataset", None)
    if is_dataset(inner) and len(inner) == len(data):
        # Look through a wrapper of the same length, which usually just applies a transform.
        return _origins(inner)
    if isinstance(data, TensorDataset):
        tensors = data.tensors
    elif isinstance(data, tuple):
        tensors = data
    else:
        tensors = ()
    numbers = np.arange(rows_in(data) if isinstance(data, tuple) else len(data), dtype=np.int64)
    for leaf in tree_leaves(tensors):
        # Identify rows by memory address, which also reveals overlapping slices of one tensor.
        if isinstance(leaf, torch.Tensor) and leaf.layout == torch.strided and leaf.stride(0):
            return np.column_stack([0 * numbers, leaf.data_ptr() + numbers * leaf.stride(0) * leaf.element_size()])
    return np.column_stack([np.full_like(numbers, id(data)), numbers])


def examples_of(data: Any, has_targets: bool = True, names: Sequence[str] = ()) -> TorchExamples:
    """Return tensors or arrays (X, y), a `Dataset` or a `DataLoader` as examples.

    X can be a pair or a dict of tensors. Text labels are numbered by `names`, or else in alphabetical order.

    Raises:
        DataError: if the data are something else, or do not support random access.
    """
    if isinstance(data, TorchExamples):
        return data
    if isinstance(data, DataLoader):
        return _from_loader(data, has_targets)
    if isinstance(data, IterableDataset) or (hasattr(data, "__iter__") and not hasattr(data, "__getitem__")):
        raise DataError(
            f"{type(data).__name__} can be read only from start to end, but workers read examples in any order: give a "
            "Dataset with __len__ and __getitem__"
        )
    rows = None
    inner = data
    # Do not unwrap subclasses, which may change the examples.
    while type(inner) is Subset:
        if np.asarray(inner.indices).dtype == bool:
            raise DataError("the indices of the Subset are truth values: give the numbers of the examples")
        indices = np.asarray(inner.indices, np.int64)
        rows = indices if rows is None else indices[rows]
        inner = inner.dataset
    if type(inner) is TensorDataset:
        return TorchExamples(inner.tensors, rows)
    if is_dataset(data):
        return TorchExamples(data, None, default_collate)
    return _from_arrays(data, has_targets, names)


def is_dataset(data: Any) -> bool:
    """Return whether data is a map-style dataset. Tensors, arrays and tuples of them are not."""
    if isinstance(data, tuple | Mapping | np.ndarray | torch.Tensor) or hasattr(data, "iloc"):
        return False
    if isinstance(data, list):
        # A list of tuples or dicts is a dataset. A list with a tensor or array for each row is just an input.
        return len(data) > 0 and isinstance(data[0], tuple | Mapping)
    return hasattr(data, "__getitem__") and hasattr(data, "__len__")


def has_target(batch: Any) -> bool:
    """Return whether a batch has inputs and a target."""
    if isinstance(batch, Mapping):
        return any(name in batch for name in TARGET_KEYS)
    return isinstance(batch, tuple | list) and len(batch) > 1


def split(batch: Any) -> tuple[Any, Any]:
    """Return the inputs and the target of a batch: the last of several parts, or `labels` of a dict.

    Raises:
        DataError: if there is no target.
    """
    if isinstance(batch, tuple | list) and len(batch) > 1:
        *inputs, target = batch
        return inputs[0] if len(inputs) == 1 else tuple(inputs), target
    if isinstance(batch, Mapping) and (name := next((name for name in TARGET_KEYS if name in batch), None)):
        return {key: value for key, value in batch.items() if key != name}, batch[name]
    kind = f"a dict with {', '.join(map(str, batch))}" if isinstance(batch, Mapping) else f"a {type(batch).__name__}"
    raise DataError(
        f"each example is {kind}, without a target: give pairs (x, y), such as (x, x) for an autoencoder, a dict with "
        "'labels', or loss=None if the module returns its own loss"
    )


def inputs_of(batch: Any) -> Any:
    """Return the inputs of a batch, with or without targets."""
    if isinstance(batch, tuple | list):
        return batch[0] if len(batch) == 1 else split(batch)[0]
    if isinstance(batch, Mapping):
        return {name: value for name, value in batch.items() if name not in TARGET_KEYS}
    return batch


def _from_loader(loader: DataLoader[Any], has_targets: bool) -> TorchExamples:
    """Return the examples of a `DataLoader`. Its order is ignored."""
    examples = examples_of(loader.dataset, has_targets)
    if loader.collate_fn is not default_collate:
        examples = TorchExamples(loader.dataset, None, loader.collate_fn)
    sampler: Any = loader.sampler
    kind = None if loader.batch_size is None else type(sampler)
    if kind is SubsetRandomSampler:
        return examples.only(np.asarray(sampler.indices, np.int64))
    is_shuffled = kind is RandomSampler and not sampler.replacement and len(sampler) == len(sampler.data_source)
    if not is_shuffled and kind not in (SequentialSampler, DistributedSampler):
        description = "a batch_sampler" if kind is None else f"a {kind.__name__}"
        raise DataError(
            f"the DataLoader has {description}, but with the optimizer on the server, an epoch has every example "
            "once: leave it out and set epochs or steps, or write your own loop with paramserver.torch.connect, "
            "which follows the sampler"
        )
    rows = len(sampler.dataset if kind is DistributedSampler else sampler)
    return examples if rows == len(examples) else examples.only(np.arange(rows))


def _from_arrays(data: Any, has_targets: bool, names: Sequence[str]) -> TorchExamples:
    if has_targets and (not isinstance(data, tuple | list) or len(data) != 2):
        raise DataError(
            f"the data are of type {type(data).__name__}; a pair (X, y), a Dataset, a DataLoader, or tabular data with "
            "label= is expected"
        )
    if has_targets and data[1] is None:
        raise DataError("y is None; a pair (X, y) with targets is expected")
    x, y, names = inputs_and_targets(data, has_targets, names, _as_leaf)
    return TorchExamples((x, y) if has_targets else (x,), names=names)


def _as_leaf(data: Any) -> Any:
    """Return data as one tensor on the CPU or as one array, keeping its dtype."""
    if isinstance(data, list) and data and isinstance(data[0], torch.Tensor):
        data = torch.stack(data)
    return data.detach().cpu() if isinstance(data, torch.Tensor) else as_array(data)
