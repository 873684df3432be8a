"""A PyTorch module as a model: the parameters have the names of its `state_dict`."""

from __future__ import annotations

import copy
import math
import os
import random
import re
import warnings
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from paramserver.wire.embeddings import Keys, Table
from paramserver.wire.errors import ModelError
from paramserver.wire.optimizer_section import TensorGroup, group_of
from paramserver.worker.models.frameworks.framework_model import FrameworkModel, blocks_of, scores_of
from paramserver.worker.models.frameworks.torch_embeddings import (
    SparseEmbeddings,
    sparse_weights,
    with_whole_weights,
)
from paramserver.worker.models.frameworks.torch_examples import TorchExamples, examples_of, inputs_of, split
from paramserver.worker.models.frameworks.torch_forward import Forward
from paramserver.worker.models.frameworks.torch_vmap import stacked_gradients
from paramserver.worker.models.frameworks.trees import tree_map
from paramserver.worker.models.model import Params
from paramserver.worker.shards.batches import Batch

#: A buffer of batch normalisation that only counts the steps.
COUNTER = "num_batches_tracked"
#: The bit generator behind numpy's global random functions during a step.
_OF_STEPS = np.random.MT19937()
#: Maximum error from casting float64 values to the module's precision, relative to their standard deviation.
_MOST_LOST = 0.001
#: The relative error of sums in float64.
_ROUNDING = 1e-12
#: Above this output, a binary loss predicts "true".
_THRESHOLDS: dict[Any, float] = {
    torch.nn.BCEWithLogitsLoss: 0.0,
    functional.binary_cross_entropy_with_logits: 0.0,
    torch.nn.BCELoss: 0.5,
    functional.binary_cross_entropy: 0.5,
}


class TorchModule(FrameworkModel):
    """A module and its loss as a model.

    The tensors of θ are the parameters that require a gradient, and the running statistics of batch normalisations.
    Other parameters and buffers stay on the worker.

    Args:
        module: the module, whose current parameters are the initial ones.
        loss: a function of output and target, such as `torch.nn.CrossEntropyLoss()`; None if the module returns its
            own loss.
        device: such as "cuda:1"; by default a GPU, if there is one.
        amp: compute in bfloat16 where PyTorch considers it safe.
        weight_decay: the weight decay in the local steps.
        groups: other settings for some tensors in the local steps.
        metrics: named functions that score validation and test data, given all outputs and all targets.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        loss: Callable[[Any, Any], Any] | None,
        device: str = "",
        amp: bool = False,
        weight_decay: float = 0.0,
        groups: Sequence[TensorGroup] = (),
        metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    ) -> None:
        self._weight_decay, self._groups, self._metrics = weight_decay, groups, metrics or {}
        self._module, self._loss = module, loss
        self._device, self._amp = device, amp
        #: Parts that stay in evaluation mode while the module trains, such as frozen batch normalisations.
        self._frozen_parts = _frozen_parts(without_compiler(module))
        #: The module on its device, with its tensors of θ; None until it is first used in this process.
        self._placed: _OnDevice | None = None
        #: The step that `keys` was called for; None once that step is over.
        self._step: _Step | None = None
        #: Whether the first step has been checked for changes that would be lost, see `_OnDevice.checking`.
        self._is_checked = False
        #: Whether evaluation needs autograd, for example because the module computes a differential equation.
        self._needs_gradients = False

    def __getstate__(self) -> dict[str, Any]:
        # Every process begins with the initial parameters, and chooses its own device.
        self.release()
        for name, parameter in self._module.named_parameters():
            if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
                raise ModelError(
                    f"the parameter {name} has a hook, which worker processes would not have: do the same in "
                    "forward(), or train in this process with workers=0"
                )
        return self.__dict__ | {"_step": None, "_default_dtype": torch.get_default_dtype()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.set_default_dtype(state.pop("_default_dtype"))
        self.__dict__ |= state

    def release(self) -> None:
        """Restore the module to its state before training."""
        if self._placed is not None:
            self._placed.release()
            self._placed = None

    def keep_copy(self) -> None:
        """Switch to a copy of the module, so that its owner is free to change the original."""
        self.release()
        # Some modules cannot be copied, for example if a method has set an attribute to a tensor with a gradient.
        with suppress(Exception):
            self._module, self._loss = copy.deepcopy((self._module, self._loss))

    @property
    def averaged(self) -> list[str]:
        """The names of the running statistics."""
        return [*running_statistics(without_compiler(self._module), self._frozen_parts)]

    @property
    def description(self) -> str:
        """The layers of the module with their options, and those of the loss."""
        # Remove memory addresses, which differ between processes.
        return re.sub(r" at 0x[0-9a-f]+", "", f"{without_compiler(self._module)!r} {self._loss!r}")

    def examples(self, data: Any, has_targets: bool = True) -> TorchExamples:
        """Return tensors, arrays, a `Dataset` or a `DataLoader` as examples."""
        found = examples_of(data, has_targets)
        found.needs_targets = has_targets and self._loss is not None
        return found

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return the current parameters of the module, and its running statistics."""
        tensors = theta_tensors(without_compiler(self._module), self._frozen_parts)
        initial = {} if self._placed is None else self._placed.initial
        return {name: initial.get(name, tensor).detach().cpu().numpy().copy() for name, tensor in tensors.items()}

    def tables(self) -> dict[str, Table]:
        """Return an embedding table for each weight of an embedding with `sparse=True`. The keys are row numbers."""
        return {name: Table(each.shape[1]) for name, each in sparse_weights(without_compiler(self._module)).items()}

    def keys(self, batch: Batch) -> dict[str, Keys]:
        """Return the numbers of the rows that the batch looks up in the tables."""
        placed = self._on_device()
        # The examples are read once, although the module gets them twice.
        with seeded(batch.seed ^ 1):
            inputs, target = self._inputs(placed, batch)
        # Some modules change their inputs.
        again = tree_map(torch.clone, inputs)
        placed.train()
        with seeded(batch.seed), self._autocast(placed):
            keys = placed.embeddings.keys(lambda: placed.forward_plain(again))
        self._step = _Step(batch, inputs, target, keys)
        return keys

    def all_keys(self) -> dict[str, Keys]:
        """Return the numbers of all rows, by table."""
        return {name: np.arange(len(weight)) for name, weight in sparse_weights(without_compiler(self._module)).items()}

    def whole_tables(self, theta: Mapping[str, NDArray[Any]]) -> Params:
        """Return parameters in which each table is a whole weight, as in the `state_dict`."""
        return with_whole_weights(theta, without_compiler(self._module))

    def loss_and_grad(self, params: Params, batch: Batch, out: Params | None = None) -> tuple[float, Params]:
        """Return the loss of a batch in training mode, and its gradient.

        The gradient of a running statistic is its old value minus its new one, see `TensorGroup.average`.

        Raises:
            ModelError: if the module changes another buffer, which would be lost.
        """
        placed, keys = self._on_device(), dict[str, Keys]()
        if placed.embeddings.weights:
            if self._step is None or self._step.batch is not batch:
                self.keys(batch)
            assert self._step is not None
            keys = self._step.keys
        placed.copy(params, without=keys)
        with placed.embeddings.with_rows(keys, params):
            loss = self._backward(placed, batch)
            if keys and not math.isfinite(loss):
                placed.embeddings.check(lambda: self._backward(placed, batch))
        self._step = None
        grad = {name: np.empty_like(value) for name, value in params.items() if out is None or name in keys}
        grad |= out or {}
        for name, values in grad.items():
            tensor = placed.tensors.get(name)
            if name in keys:
                values[...] = _numpy(placed.embeddings.gradient(name, keys[name]))
            elif tensor is None or (tensor.requires_grad and tensor.grad is None):
                values[...] = 0
            elif tensor.requires_grad:
                values[...] = _numpy(tensor.grad)
            else:
                np.subtract(params[name], _numpy(tensor).astype(params[name].dtype, copy=False), out=values)
        return loss, grad

    def example_gradients(self, params: Params, singles: list[Batch], /) -> Params | None:
        """Return the stacked gradients of batches of one example; None if `torch.func` cannot compute them.

        Raises:
            ModelError: if the loss has class weights, which cancel out in the mean over one example.
        """
        if isinstance(self._loss, torch.nn.CrossEntropyLoss | torch.nn.NLLLoss) and self._loss.weight is not None:
            raise ModelError(
                "with privacy, each example has its own loss, in which class weights cancel out: use a function such "
                "as lambda output, y: cross_entropy(output, y, weight, reduction='none').mean()"
            )
        if not self._is_checked:
            self.loss_and_grad(params, singles[0])
        placed, examples = self._with_parameters(params), []
        placed.train()
        # One by one: padding to the longest example of a batch would let one example affect the others.
        for single in singles:
            with seeded(single.seed):
                examples.append(self._inputs(placed, single))

        def loss(inputs: Any, target: Any) -> Any:
            with self._autocast(placed):
                output = placed.forward_plain(inputs)
                return _own_loss(output) if self._loss is None else self._loss(output, target)

        with seeded(0):
            untouched = random.random(), np.random.random()
        with seeded(0):
            found = stacked_gradients(placed.plain, placed.tensors, loss, examples)
            if (random.random(), np.random.random()) != untouched:
                # The examples have shared random numbers, so their gradients would depend on the rest of the block.
                return None
        return found and {name: _numpy(values) for name, values in found.items()}

    def local_steps(self, params: Params, batches: Iterable[Batch], learning_rate: float) -> tuple[float, Params]:
        """Take a step of AdamW for every batch; return the mean loss and the new parameters.

        Each call starts with moments of zero, so that the result does not depend on which worker computes it.
        """
        placed = self._with_parameters(params)
        optimizer = torch.optim.AdamW(self._parameter_groups(placed.tensors, learning_rate), learning_rate)
        losses, sizes = [], []
        for batch in batches:
            losses.append(self._backward(placed, batch))
            sizes.append(batch.n)
            optimizer.step()
        found = {name: _numpy(tensor).astype(params[name].dtype, order="C") for name, tensor in placed.tensors.items()}
        return float(np.average(losses, weights=sizes)), found

    def _parameter_groups(self, tensors: Mapping[str, torch.Tensor], rate: float) -> list[dict[str, Any]]:
        found = []
        for name, tensor in tensors.items():
            if tensor.requires_grad:
                group = group_of(self._groups, name)
                lr = rate if group is None or group.learning_rate is None else group.learning_rate
                decay = self._weight_decay if group is None or group.weight_decay is None else group.weight_decay
                found.append({"params": [tensor], "lr": lr, "weight_decay": decay})
        return found

    def _backward(self, placed: _OnDevice, batch: Batch) -> float:
        """Compute the gradients of a batch in training mode, and return its loss."""
        placed.train()
        placed.module.zero_grad(set_to_none=True)
        check = nullcontext() if self._is_checked else placed.checking()
        with seeded(batch.seed), check:
            loss, _, _ = self._loss_of(placed, batch)
            torch.autograd.backward(loss)
        for tensor in placed.tensors.values():
            if tensor.grad is not None and tensor.grad.is_sparse:
                # For example, the gradient of an embedding with `sparse=True`.
                tensor.grad = tensor.grad.to_dense()
        if not self._is_checked:
            self._is_checked = True
            if unused := [name for name, each in placed.tensors.items() if each.requires_grad and each.grad is None]:
                warnings.warn(
                    f"the loss does not depend on {unused[0]}{' and others' * (len(unused) > 1)}, which weight decay "
                    "would still change: freeze such parameters with requires_grad_(False)",
                    stacklevel=1,
                )
        return float(loss.detach())

    def evaluate(self, params: Params, batch: Batch) -> tuple[float, dict[str, float]]:
        """Return the loss and the scores of a batch in evaluation mode, block by block.

        Outputs are scored if there is one for each target, or one for each class.
        """
        threads = torch.get_num_threads()
        try:
            return self._evaluate(params, batch)
        except RuntimeError as error:
            if self._needs_gradients or "does not require grad" not in str(error):
                raise
            self._needs_gradients = True
            return self._evaluate(params, batch)
        finally:
            torch.set_num_threads(threads)

    def _evaluate(self, params: Params, batch: Batch) -> tuple[float, dict[str, float]]:
        placed, losses, sizes = self._with_parameters(params), list[float](), list[float]()
        found: list[tuple[NDArray[Any], ...]] = []
        outputs, targets = [], []
        placed.module.eval()
        with torch.set_grad_enabled(self._needs_gradients), seeded(batch.seed):
            for part in blocks_of(batch):
                loss, output, target = self._loss_of(placed, part)
                if size := self._size_of(target, part.n):
                    losses.append(float(loss.detach()))
                    sizes.append(size)
                if (predicted := self._predicted(output, target)) is not None:
                    found.append(predicted)
                if self._metrics:
                    outputs.append(output)
                    targets.append(target)
        scores: dict[str, float] = {}
        if len(found) == len(blocks_of(batch)):
            target, answers, *probabilities = (np.concatenate(each) for each in zip(*found, strict=True))
            scores = scores_of(target, answers, probabilities[0] if probabilities else None)
        for name, metric in self._metrics.items():
            scores[name] = float(metric(_joined(outputs), _joined(targets)))
        return float(np.average(losses, weights=sizes)) if sizes else math.nan, scores

    def _size_of(self, target: Any, rows: int) -> float:
        """Return a block's weight in the mean loss: its row count, unless the loss weights or ignores some targets."""
        if not isinstance(self._loss, torch.nn.CrossEntropyLoss | torch.nn.NLLLoss) or target.is_floating_point():
            return rows
        counted = target[target != self._loss.ignore_index]
        weight = self._loss.weight
        return counted.numel() if weight is None else float(weight.to(counted.device)[counted].sum())

    def _predicted(self, output: Any, target: Any) -> tuple[NDArray[Any], ...] | None:
        """Return targets, predictions and, for classes, probabilities; None if they cannot be compared."""
        scores = _scores_in(output)
        if scores is None or not isinstance(target, torch.Tensor) or not target.ndim:
            return None
        if scores.ndim == target.ndim + 1 and scores.shape[-1] == 1:
            scores = scores[..., 0]
        if not target.is_floating_point() and target.ndim == 1 and scores.ndim == 2:
            # -100 is the usual marker for examples that the loss ignores.
            known = target != getattr(self._loss, "ignore_index", -100)
            target, scores = target[known], scores[known]
            return _numpy(target), _numpy(scores.argmax(dim=1)), _numpy(scores.float().softmax(dim=1))
        if scores.shape != target.shape:
            return None
        threshold = self._threshold()
        return _numpy(target), _numpy(scores if threshold is None else (scores > threshold).long())

    def _threshold(self) -> float | None:
        """Return the output above which the prediction is "true"; None unless the loss is binary."""
        return _THRESHOLDS.get(self._loss, _THRESHOLDS.get(type(self._loss)))

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the index of the largest output if the targets are classes, else the output, in evaluation mode."""
        output = self._outputs(params, batch)
        if output.ndim == 2 and output.shape[1] == 1:
            output = output[:, 0]
        elif batch.kind == "classes" and output.ndim == 2:
            output = output.argmax(dim=1)
        if (threshold := self._threshold()) is not None:
            output = (output > threshold).long()
        return _numpy(output)

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the softmax of the output, shape (n, classes)."""
        return _numpy(self._outputs(params, batch).float().softmax(dim=1))

    def _outputs(self, params: Params, batch: Batch) -> torch.Tensor:
        """Return the outputs for the inputs of a batch, in evaluation mode."""
        placed = self._with_parameters(params)
        placed.module.eval()
        found = []
        with torch.no_grad(), seeded(batch.seed):
            for part in blocks_of(batch):
                if part.examples is None:
                    inputs, _ = self._inputs(placed, part)
                else:
                    inputs = inputs_of(placed.moved(part.examples.take(part.x)))
                output = _scores_in(placed.forward(inputs))
                if output is None:
                    raise ModelError(
                        "the module returns several outputs, so there is no single prediction: call the module itself, "
                        "which paramserver.torch.load returns"
                    )
                found.append(output)
        return torch.cat(found)

    def whole_theta(self, theta: Params, steps: int) -> Params:
        """Return the `state_dict` of the module after these steps, as arrays."""
        self.release()
        module, theta = without_compiler(self._module), self.whole_tables(theta)
        first = {id(parameter): name for name, parameter in module.named_parameters()}
        # Tied weights have several names, and θ uses the first.
        names = {name: first[id(each)] for name, each in module.named_parameters(remove_duplicate=False)}
        found = {}
        for name, tensor in module.state_dict().items():
            value = theta.get(names.get(name, name))
            if value is None:
                counts = name.endswith(COUNTER) and name.replace(COUNTER, "running_mean") in theta
                value = _numpy(tensor) + (steps if counts else 0)
            found[name] = np.asarray(value, _numpy(tensor[:0] if tensor.ndim else tensor).dtype)
        return found

    def trained(self, theta: Mapping[str, NDArray[Any]], steps: int = 0) -> torch.nn.Module:
        """Return a copy of the module with trained parameters."""
        whole = self.whole_theta(dict(theta), steps)
        module = copy.deepcopy(without_compiler(self._module))
        set_state(module, whole)
        return module.eval()

    def _with_parameters(self, params: Mapping[str, Any]) -> _OnDevice:
        placed = self._on_device()
        placed.copy(params)
        return placed

    def _on_device(self) -> _OnDevice:
        # More threads would change the last bits of sums. Workers use the other cores.
        if torch.get_num_threads() != 1:
            torch.set_num_threads(1)
        if self._placed is None:
            # Not a copy: the loss may use the module too, for example for a penalty.
            self._placed = _OnDevice(self._module, self._frozen_parts, self._device or _default_device())
        return self._placed

    def _autocast(self, placed: _OnDevice) -> torch.autocast:
        return torch.autocast(placed.like.device.type, torch.bfloat16, enabled=self._amp)

    def _loss_of(self, placed: _OnDevice, batch: Batch) -> tuple[torch.Tensor, Any, Any]:
        """Return loss, output and target."""
        inputs, target = self._inputs(placed, batch)
        with self._autocast(placed):
            output = placed.forward(inputs)
            loss = _own_loss(output) if self._loss is None else self._loss(output, target)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            found = f"shape {tuple(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
            raise ModelError(f"the loss is of {found}; a single number is expected, such as loss.mean()")
        return loss, output, target

    def _inputs(self, placed: _OnDevice, batch: Batch) -> tuple[Any, Any]:
        if self._step is not None and self._step.batch is batch:
            return self._step.inputs, self._step.target
        if batch.examples is not None:
            examples = placed.moved(batch.examples.take(batch.x))
            if self._loss is not None:
                return split(examples)
            return examples, examples.get("labels") if isinstance(examples, Mapping) else None
        x = torch.from_numpy(np.array(batch.x))
        y = torch.from_numpy(np.array(batch.whole_labels if self.classifies(batch) else batch.y))
        return placed.moved(x), placed.moved(y)


class _Step(NamedTuple):
    """A batch, its examples on the device, and the rows of tables that it looks up."""

    batch: Batch
    inputs: Any
    target: Any
    keys: dict[str, Keys]


class _OnDevice:
    """The module on the device where it trains, until `release`."""

    def __init__(self, module: torch.nn.Module, frozen_parts: Collection[str], device: str) -> None:
        self.plain = without_compiler(module)
        parts = dict(self.plain.named_modules())
        self._frozen_parts = [parts[name] for name in frozen_parts]
        self._modes = [(part, part.training) for part in parts.values()]
        self._device = next(self.plain.parameters()).device
        #: All parameters and buffers as they were.
        self.initial = {name: tensor.detach().clone() for name, tensor in _all_tensors(self.plain).items()}
        self.module = module.to(device)
        self._hooks = [
            part.register_forward_pre_hook(_normalise_single)
            for part in parts.values()
            if isinstance(part, torch.nn.modules.batchnorm._BatchNorm) and part.track_running_stats
        ]
        #: The tensors of θ by name.
        self.tensors = theta_tensors(self.plain, frozen_parts)
        self.like = next(iter(self.tensors.values()))
        self.forward, self.forward_plain = Forward(module, self.plain), Forward(self.plain, self.plain)
        self.embeddings = SparseEmbeddings(self.plain)
        #: Whether the first examples have shown that the precision of the module is enough.
        self._is_precise = False

    def release(self) -> None:
        """Undo everything."""
        for hook in self._hooks:
            hook.remove()
        self.module.zero_grad(set_to_none=True)
        self.module.to(self._device)
        with torch.no_grad():
            for name, tensor in _all_tensors(self.plain).items():
                tensor.copy_(self.initial[name])
        for part, mode in self._modes:
            part.training = mode

    def train(self) -> None:
        """Set the training mode."""
        self.module.train()
        for part in self._frozen_parts:
            part.training = False

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Check that a step modifies no parameters, and only those buffers that workers exchange.

        Raises:
            ModelError: if the module changes something else, which would be lost.
        """
        buffers = {name: each.clone() for name, each in self.plain.named_buffers() if name not in self.tensors}
        versions = {name: each._version for name, each in self.plain.named_parameters()}
        yield
        for name, parameter in self.plain.named_parameters():
            if parameter._version != versions[name]:
                raise ModelError(
                    f"forward() changes the parameter {name!r}, which would be lost: only the optimizer may change "
                    "parameters here. Leave out options such as max_norm, and compute what the step needs from the "
                    "parameter instead"
                )
        for name, buffer in self.plain.named_buffers():
            if name in buffers and not name.endswith(COUNTER) and not torch.equal(buffer, buffers[name]):
                raise ModelError(
                    f"the module changes its buffer {name!r} while it trains, which would be lost: only the running "
                    "mean and variance of batch normalisations travel between workers. Make it a parameter, or compute "
                    "it in every step"
                )

    def copy(self, params: Mapping[str, Any], without: Container[str] = ()) -> None:
        """Give the module these parameters, except those in tables."""
        with torch.no_grad():
            for name, tensor in self.tensors.items():
                if name in without:
                    continue
                # A copy: some modules change their parameters, and θ must not change.
                if tensor.device.type == "cpu":
                    np.copyto(tensor.numpy(), params[name])
                else:
                    tensor.copy_(torch.from_numpy(np.array(params[name])))

    def moved(self, tree: Any) -> Any:
        """Return the tensors of a tree on the device, and floats in the precision of the module.

        Raises:
            ModelError: if the conversion would erase the differences between values, such as Unix timestamps.
        """

        def move(each: torch.Tensor) -> torch.Tensor:
            if each.dtype != torch.float64 and self.like.dtype != torch.float64:
                return each.to(self.like.device)
            found = each.to(self.like if each.is_floating_point() else self.like.device)
            if not self._is_precise and each.is_floating_point() and each.numel() > 1:
                lost, deviation = (found.to(each) - each).abs().max(), each.std()
                # The second condition ignores values that differ only by float64 rounding.
                if lost > _MOST_LOST * deviation and deviation > _ROUNDING * each.abs().max():
                    raise ModelError(
                        f"the data have float64 values such as {each.flatten()[0]:.10g}, which differ by less than the "
                        f"{str(found.dtype).removeprefix('torch.')} of the module can hold: subtract their mean first, "
                        "or use module.double()"
                    )
            return found

        found = tree_map(move, tree)
        self._is_precise = True
        return found


def without_compiler(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module that `torch.compile` was given, whose parameters have their usual names."""
    return getattr(module, "_orig_mod", module)


def _all_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {**dict(module.named_parameters()), **dict(module.named_buffers())}


def _frozen_parts(module: torch.nn.Module) -> list[str]:
    """Return the parts in evaluation mode, if the module as a whole is in training mode."""
    return [name for name, part in module.named_modules() if not part.training] if module.training else []


def set_state(module: torch.nn.Module, state: Mapping[str, NDArray[Any]]) -> None:
    """Give a module the values of a `state_dict`."""
    with torch.no_grad():
        for name, tensor in without_compiler(module).state_dict().items():
            tensor.copy_(torch.from_numpy(np.array(state[name])))


def _scores_in(output: Any) -> torch.Tensor | None:
    """Return a module's output tensor, or the logits of a Hugging Face output; None for anything else."""
    found = getattr(output, "logits", output)
    return found if isinstance(found, torch.Tensor) else None


def _joined(blocks: Sequence[Any]) -> Any:
    """Concatenate the outputs or the targets of all blocks; anything but tensors stays a list."""
    scores = [_scores_in(each) for each in blocks]
    return torch.cat(scores).cpu() if all(isinstance(each, torch.Tensor) for each in scores) else [*blocks]


def _own_loss(output: Any) -> torch.Tensor:
    loss = getattr(output, "loss", output)
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
        raise ModelError(
            f"loss is None, but the module returned {type(output).__name__} without a loss: give a function of output "
            "and target, or let the module return its loss, as models of Hugging Face do if the examples have 'labels'"
        )
    return loss


def _numpy(tensor: torch.Tensor) -> NDArray[Any]:
    tensor = tensor.detach().cpu()
    # numpy has no bfloat16.
    return np.asarray((tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy())


def theta_tensors(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the tensors of θ by name: trainable parameters, then running statistics."""
    found = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if not found:
        raise ModelError("the module has no parameters to train: none has requires_grad")
    return found | running_statistics(module, frozen_parts)


def _normalise_single(part: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
    """Let a batch normalisation use its running statistics if each channel has a single value, which has no variance.

    The last batch of an epoch can have one row. PyTorch would raise an error, so its users usually drop that row.
    """
    if part.training and any(values.numel() == values.shape[1] for values in inputs[:1]):
        # The next step restores the training mode.
        part.eval()


def running_statistics(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the running means and variances of the batch normalisations that learn them.

    Some modules keep their batch normalisations in evaluation mode during training. Those are left out.
    """
    modes = [(part, part.training) for part in module.modules()]
    module.train()
    found: dict[str, torch.Tensor] = {}
    for path, part in module.named_modules():
        learns = part.training and path not in frozen_parts
        if isinstance(part, torch.nn.modules.batchnorm._NormBase) and part.track_running_stats and learns:
            if part.momentum is None:
                raise ModelError(
                    f"{path}: momentum=None averages over all steps, which workers cannot do apart: set a momentum, "
                    "such as 0.1"
                )
            found |= {f"{path}.{name}".lstrip("."): getattr(part, name) for name in ("running_mean", "running_var")}
    for part, mode in modes:
        part.training = mode
    return found


def _default_device() -> str:
    """Return a GPU for this process, or else the CPU. A machine's GPUs go to its workers round-robin."""
    count = torch.cuda.device_count()
    return f"cuda:{int(os.environ.get('LOCAL_RANK', 0)) % count}" if count else "cpu"


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Make random numbers the same in every process that runs this block with the same seed."""
    # `torch.manual_seed` takes a millisecond, even without a GPU.
    generators = [torch.default_generator, *(torch.cuda.default_generators if torch.cuda.is_available() else ())]
    states = random.getstate(), [each.get_state() for each in generators]
    # Swapping numpy's generator is faster than copying its state.
    of_numpy = np.random.mtrand.get_bit_generator()
    np.random.mtrand.set_bit_generator(_OF_STEPS)
    for generator in generators:
        generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed % 2**32)
    try:
        yield
    finally:
        random.setstate(states[0])
        np.random.mtrand.set_bit_generator(of_numpy)
        for generator, state in zip(generators, states[1], strict=True):
            generator.set_state(state)
