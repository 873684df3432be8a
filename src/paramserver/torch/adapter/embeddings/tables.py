"""Embeddings with `sparse=True`: their lookups pull rows from the servers, and collect the gradients of these rows."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn

from paramserver.pull_push.arrays import checked_keys
from paramserver.pull_push.connection import Connection
from paramserver.torch.adapter.embeddings.lookups import TrainingLookups, look_up
from paramserver.torch.adapter.embeddings.pulled_rows import PulledRows
from paramserver.torch.adapter.embeddings.remote_weight import SAVE_ADVICE, RemoteWeight, refuse_copy, refuse_hook
from paramserver.torch.adapter.embeddings.table_groups import group_tables
from paramserver.torch.model.embeddings.main_memory import connect_to_device
from paramserver.torch.model.embeddings.stand_in import StandIn, uncompiled
from paramserver.torch.model.embeddings.weights import (
    check_initial_rows,
    check_meta_tensors,
    sparse_weights,
)
from paramserver.wire.errors import ModelError, RolledBack
from paramserver.wire.limits import MAX_SELECTED_KEYS
from paramserver.wire.tensors.embeddings import Keys, Table, tensor_names, versions_name
from paramserver.wire.tensors.layout import Array
from paramserver.worker.exchange.chunks import block_slices
from paramserver.worker.exchange.row_bundles import Bundle, BundleRows, bundles_of, split_rows

CRASH_ADVICE = (
    "repeat the command to continue. To survive such a crash, validate and save only under `if run.should_validate` or "
    "`if run.server.checkpoint()`"
)


class Tables:
    """The tables of a model. From `attach` on, their layers have no real weight, so that nobody reads stale rows.

    Args:
        device: where lookups return their rows. By default, that is the weight's device, or the model's if it is meta.

    Raises:
        ModelError: if a sparse embedding cannot be a table.
    """

    #: `attach` sets these.
    _layout: Mapping[str, Table]
    _rows: PulledRows
    _lookups: TrainingLookups

    def __init__(self, model: nn.Module, device: torch.device | None = None) -> None:
        check_own_weights(model)
        self.weights = sparse_weights(model)
        check_meta_tensors(model)
        check_initial_rows(self.weights)
        for name, weight in self.weights.items():
            if weight.parameter._backward_hooks or weight.parameter._post_accumulate_grad_hooks:
                refuse_hook(name)
        self._names = {layer: name for name, weight in self.weights.items() for layer in weight.layers}
        for path, layer in model.named_modules():
            is_sparse = isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.sparse
            if is_sparse and layer.weight.requires_grad and layer not in self._names:
                raise ModelError(
                    f"the weight of {path} is tied to another kind of layer, so it cannot be a table: set sparse=False"
                )
        own = {weight.parameter for weight in self.weights.values()}
        dense_device = next((each.device for each in model.parameters() if each not in own), torch.device("cpu"))
        self.devices = {
            name: device or (weight.parameter.device if weight.is_whole else dense_device)
            for name, weight in self.weights.items()
        }
        #: None once the block has ended.
        self._server: Connection | None = None
        #: The stand-in of each table whose rows are only on the servers.
        self._remote: dict[str, RemoteWeight] = {}
        self._frozen: set[str] = set()
        #: Each module on the way to a table's layer: its parent's children, its name among them, and itself.
        self._links: list[tuple[Mapping[str, Any], str, nn.Module]] = []
        self.model = model
        #: The hooks that pass the model's arguments to `_rows`.
        self._argument_hooks: list[Any] = []
        self.is_in_step = False
        #: Whether the loop has read a whole weight since a step began or ended.
        self._has_read = False

    def first_rows(self, dtype: torch.dtype, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the tables' part of `init`: the model's own rows, except for those that the user has `given`."""
        tensors: dict[str, Any] = {}
        for name, weight in self.weights.items():
            keys_name, rows_name = tensor_names(name)
            if not weight.is_whole:
                tensors |= {each: given[each] for each in (keys_name, rows_name, versions_name(name)) if each in given}
                continue
            rows = weight.parameter.detach().to("cpu", dtype, copy=rows_name in given).numpy()
            if name in given:
                # An earlier run has saved this embedding while it was frozen or dense.
                if np.shape(given[name]) != rows.shape:
                    raise ModelError(f"init has the shape {np.shape(given[name])} for {name}, instead of {rows.shape}")
                rows = np.array(given[name], rows.dtype)
            if rows_name in given:
                keys = checked_keys(name, given.get(keys_name, ()))
                if (
                    np.shape(given[rows_name]) != (*keys.shape, rows.shape[1])
                    or ((keys < 0) | (keys >= len(rows))).any()
                ):
                    raise ModelError(f"the keys and rows in init do not fit {name}, which has the shape {rows.shape}")
                rows[keys] = given[rows_name]
            tensors |= {keys_name: np.arange(len(rows)), rows_name: rows}
        return tensors

    def attach(self, server: Connection) -> None:
        """Make the layers look their rows up on the servers."""
        self._server = server
        self._layout = server._tables
        # A strong reference would make a cycle, which keeps the model until a garbage collection.
        pull = partial(Tables._pull, weakref.proxy(self))
        self._rows = PulledRows(self.weights, group_tables(self.weights, self.devices, self._layout), pull)
        self._lookups = TrainingLookups(self._rows, self._frozen)
        for module in _outermost_callers(self.model, self._names):
            self._argument_hooks.append(module.register_forward_pre_hook(self._before_call, with_kwargs=True))
        self._links = [*_links_to(self.model, self._names)]
        for name, weight in self.weights.items():
            self._remote[name] = RemoteWeight(name, weight, self.devices[name], self, self._frozen)
            self._remote[name].install()

    def write_back(self) -> None:
        """Give the layers their weights again, with the current rows. Those on the meta device stay on the servers."""
        whole = {name: remote for name, remote in self._remote.items() if self.weights[name].is_whole}
        edited = [remote for remote in whole.values() if not remote.release()]
        rows = {name: remote.memory() for name, remote in whole.items()}
        self._read_all(rows)
        for name in whole:
            self._remote.pop(name).restore(rows[name])
            if rows[name].device != self.devices[name]:
                for layer in self.weights[name].layers:
                    connect_to_device(layer, self.devices[name])
        if not self._remote:
            self._remove_argument_hooks()
        if edited:
            raise edited[0].edit_refusal()

    def _remove_argument_hooks(self) -> None:
        while self._argument_hooks:
            self._argument_hooks.pop().remove()

    def close(self) -> None:
        """From now on, raise an error on any use of a table that was not written back."""
        self._server = None
        for remote in self._remote.values():
            remote.release()
        self._remote = {}
        self._remove_argument_hooks()
        self.end_step()

    def frozen(self) -> set[str]:
        """Return the names of the tables that the loop has frozen."""
        return {name for name, weight in self.weights.items() if not weight.parameter.requires_grad}

    def freeze(self, names: Collection[str]) -> None:
        """Freeze the tables among these names, and unfreeze all others."""
        for name, weight in self.weights.items():
            weight.parameter.requires_grad = name not in names

    def check_unchanged(self) -> None:
        """Raise `ModelError` if the loop has replaced or edited a table, which the servers would never see."""
        self._release()
        is_intact = all(children.get(name) is child for children, name, child in self._links)
        modules = self._names if is_intact else set(self.model.modules())
        for layer, name in self._names.items():
            if name in self._remote and (layer not in modules or vars(layer).get("weight") is not self._remote[name]):
                raise ModelError(
                    f"the loop has replaced {name}, which is on the servers: end the run, replace it, and connect again"
                )

    def _release(self) -> None:
        """Free the whole weights that the loop has read, and refuse edits of them."""
        for remote in self._remote.values():
            if not remote.release():
                raise remote.edit_refusal()

    def begin_step(self, batch: Any) -> None:
        """Collect the gradients of the following lookups, whose ids are probably in this batch."""
        self._release_if_read()
        self.is_in_step = True
        self._lookups.clear()
        self._rows.begin(batch if self.weights else None)

    def end_step(self) -> None:
        """Forget the rows of the step."""
        self._release_if_read()
        self.is_in_step = False
        self._lookups.clear()
        self._rows.begin(None)

    def _release_if_read(self) -> None:
        if self._has_read:
            self._has_read = False
            self._release()

    def _before_call(self, _module: nn.Module, arguments: Any, named: Any) -> None:
        uncompiled(Tables._offer)(self, (arguments, named))

    def __reduce_ex__(self, _: Any) -> NoReturn:
        # A copy of the model reaches this object through its hooks.
        refuse_copy(next(iter(self.weights)))

    def _offer(self, arguments: Any) -> None:
        self._rows.offer(arguments, is_training=self.is_in_step and torch.is_grad_enabled())

    def prefetch(self, keys: Mapping[nn.Module, Tensor]) -> None:
        """Pull the rows of several layers at once."""
        wanted: dict[str, list[Keys]] = {}
        for layer, indices in keys.items():
            if not isinstance(layer, nn.Module):
                raise ModelError(f"prefetch got {layer!r:.80}, but needs the layer itself, as in {{model.items: ids}}")
            # Other layers have their rows already, so the loop also runs with `sparse=False`.
            if self._names.get(layer) in self._remote:
                wanted.setdefault(self._names[layer], []).append(checked_keys(self._names[layer], indices).ravel())
        if wanted:
            self._rows.prefetch({name: np.concatenate(each) for name, each in wanted.items()})

    def gradient(self, dtype: torch.dtype) -> tuple[list[BundleRows], set[str]]:
        """Return the gradients of the rows that the step has looked up, and the tables that have a `.grad`."""
        return self._lookups.gradient(dtype)

    @property
    def has_gradient(self) -> bool:
        """Whether any table has a gradient."""
        return self._lookups.has_gradient

    def gradient_of(self, name: str) -> Tensor | None:
        """Return a table's `.grad`."""
        return self._lookups.gradient_of(name, self.weights[name])

    def drop_gradient(self, name: str) -> None:
        """Clear a table's gradient, as `zero_grad` does."""
        self._lookups.drop_gradient(name)

    def read(self, name: str, out: Tensor, is_saved: bool = False) -> None:
        """Fill a tensor with all rows of a table. `is_saved` says that they outlive the step, as in a `state_dict`."""
        self._has_read = True
        # A step that a crash has undone is repeated, so it may finish with any rows.
        is_training = self.is_in_step and self.weights[name].layers[0].training
        self._read_all({name: out}, is_checked=is_saved or not is_training)

    def look_up(self, name: str, function: Any, indices: Tensor, keys: Keys, options: Mapping[str, Any]) -> Tensor:
        """Return the output of `embedding` or `embedding_bag`."""
        weight = self.weights[name]
        if self.is_in_step and torch.is_grad_enabled():
            output = self._lookups.look_up(name, function, indices, keys, options, weight.zero_row)
        else:
            _, found = self._rows.find(name, indices, keys, is_training=False)
            if not (self.is_in_step and weight.layers[0].training):
                self._check_one_version()
            output = look_up(function, indices, options, found)
        return output if indices.is_cpu else output.to(indices.device)

    def _pull(self, bundles: Sequence[Bundle]) -> list[Array]:
        if self._server is not None:
            return self._server._pull_bundles(bundles)
        name = next(iter(bundles[0].tables))
        if self.weights[name].is_whole:
            raise ModelError(f"the run was interrupted, so the model lacks the rows of {name}: create it again")
        raise ModelError(f"the rows of {name} are only on the servers: {SAVE_ADVICE}")

    def _check_one_version(self) -> None:
        """Refuse to validate or save with rows that do not belong to the dense layers."""
        if self._server is not None and self._server.is_withdrawn:
            raise RolledBack(
                "a server has crashed, and no longer has the rows that belong to this model's dense layers: "
                + CRASH_ADVICE
            )

    def _read_all(self, outs: Mapping[str, Tensor], is_checked: bool = True) -> None:
        for read in _reads_of(outs):
            bundles = bundles_of(self._layout, {name: np.arange(each.start, each.stop) for name, each in read.items()})
            for name, rows in split_rows(bundles, self._pull(bundles)).items():
                outs[name][read[name]] = torch.from_numpy(rows)
            if is_checked:
                self._check_one_version()


def _reads_of(tables: Mapping[str, Tensor]) -> Iterator[dict[str, slice]]:
    """Divide tables into reads. Blocks avoid a second copy of a large table, and small tables share a round trip."""
    read: dict[str, slice] = {}
    values = 0
    for name, rows in tables.items():
        for block in block_slices(len(rows), max(1, MAX_SELECTED_KEYS // rows.shape[1])):
            size = rows[block].numel()
            if name in read or (read and values + size > MAX_SELECTED_KEYS):
                yield read
                read, values = {}, 0
            read[name] = block
            values += size
    if read:
        yield read


def _outermost_callers(module: nn.Module, layers: Mapping[nn.Module, str]) -> Iterator[nn.Module]:
    """Yield the module if it has any of these layers. For a container without `forward`, yield such parts of it."""
    if module in layers or not any(each in layers for each in module.modules()):
        return
    if type(module).forward is nn.Module.forward:
        for part in module.children():
            yield from _outermost_callers(part, layers)
    else:
        yield module


def _links_to(module: nn.Module, layers: Collection[nn.Module]) -> Iterator[tuple[Mapping[str, Any], str, nn.Module]]:
    for name, child in module.named_children():
        if any(each in layers for each in child.modules()):
            yield module._modules, name, child
            yield from _links_to(child, layers)


def check_own_weights(model: nn.Module) -> None:
    """Raise `ModelError` if a layer still reads its rows from the servers or the file of an earlier run."""
    for path, layer in model.named_modules():
        if isinstance(vars(layer).get("weight"), StandIn):
            raise ModelError(
                f"{path or type(layer).__name__} has no weight of its own, because it comes from an earlier run: "
                "create the model again. To start from that run's rows, see docs/recommender.md#train-further"
            )
