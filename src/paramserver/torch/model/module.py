"""A PyTorch module as a model: the parameters have the names of its `state_dict`."""

from __future__ import annotations

import copy
import math
import random
import warnings
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.denominators import DENOMINATOR_ADVICE
from paramserver.models.examples import tree_map
from paramserver.models.framework_model import FrameworkModel, Sample, blocks_of
from paramserver.models.loading.session_objects import on_disk
from paramserver.models.model import Params
from paramserver.models.scores import Scores
from paramserver.torch.arithmetic import enable_determinism, sample
from paramserver.torch.model.embeddings import (
    SparseEmbeddings,
    sparse_weights,
    with_whole_weights,
)
from paramserver.torch.model.examples import TorchExamples, examples_of, inputs_of
from paramserver.torch.model.forward import Forward, Mover
from paramserver.torch.model.layers import (
    allow_single_rows,
    default_device,
    evaluation_note,
    parts_in_evaluation,
    without_compiler,
)
from paramserver.torch.model.objective import Objective, as_numpy, output_tensor
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.model.vmap import stacked_gradients
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.tensors.embeddings import Keys, Table

#: A buffer of batch normalisation that only counts the steps.
STEP_COUNTER_NAME = "num_batches_tracked"
#: The types of θ.
_DTYPES = {torch.float32: np.float32, torch.float64: np.float64}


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
        metrics: named functions that score validation and test data, given all outputs and all targets.
    """

    #: Whether the module is the caller's own object, rather than one that was loaded or built for this model.
    _is_borrowed = True

    def __init__(
        self,
        module: torch.nn.Module,
        loss: Callable[[Any, Any], Any] | None,
        device: str = "",
        amp: bool = False,
        metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    ) -> None:
        self._module = module
        self._objective = Objective(loss, amp, metrics)
        self._device = device
        #: Parts that stay in evaluation mode while the module trains, such as frozen batch normalisations.
        self._frozen_parts = parts_in_evaluation(without_compiler(module))
        #: The module on its device, with its tensors of θ; None until it is first used in this process.
        self._placed: _OnDevice | None = None
        #: The step that `keys` was called for; None once that step is over.
        self._step: _PreparedBatch | None = None
        #: Whether the first step has been checked for changes that would be lost, see `_OnDevice.checking`.
        self._is_checked = False
        #: The denominator of the last loss, and any reason to doubt that the loss is a mean over the rows.
        self._denominator: tuple[float | None, str] = None, ""

    def __getstate__(self) -> dict[str, Any]:
        # Every process begins with the initial parameters, and chooses its own device.
        self.release()
        for name, parameter in self._module.named_parameters():
            if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
                raise ModelError(
                    f"the parameter {name} has a hook, which worker processes would not have: do the same in "
                    "forward(), or train in this process with workers=0"
                )
        return self.__dict__ | {
            "_step": None,
            "_denominator": (None, ""),
            "_is_borrowed": False,
            "_default_dtype": torch.get_default_dtype(),
        }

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
        # Keep the original if copying fails, for example because an attribute holds a tensor with a gradient.
        with suppress(Exception):
            self._module, self._objective.loss = copy.deepcopy((self._module, self._objective.loss))

    @property
    def averaged(self) -> list[str]:
        """The names of the running statistics."""
        return [*running_statistics(without_compiler(self._module), self._frozen_parts)]

    def examples(self, data: Any, has_targets: bool = True) -> TorchExamples:
        """Return tensors, arrays, a `Dataset` or a `DataLoader` as examples."""
        all_examples = examples_of(data, has_targets)
        all_examples.needs_targets = has_targets and self._objective.loss is not None
        return all_examples

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return copies of the current parameters of the module, and its running statistics."""
        tensors = theta_tensors(without_compiler(self._module), self._frozen_parts)
        initial = {} if self._placed is None else self._placed.initial
        return {name: as_numpy(initial.get(name, tensor)).copy() for name, tensor in tensors.items()}

    def tables(self) -> dict[str, Table]:
        """Return an embedding table for each weight of an embedding with `sparse=True`. The keys are row numbers."""
        return {name: Table(each.shape[1]) for name, each in sparse_weights(without_compiler(self._module)).items()}

    def keys(self, batch: Batch) -> dict[str, Keys]:
        """Return the numbers of the rows that the batch looks up in the tables."""
        placed = self._on_device()
        # The examples are read once, although the module gets them twice.
        with seeded(batch.seed ^ 1):
            inputs, target = self._inputs(placed, batch)
        # Clone the inputs, because some modules modify them in place.
        input_copies = tree_map(torch.clone, inputs)
        placed.train()
        with seeded(batch.seed), self._objective.autocast(placed.forward):
            keys = placed.embeddings.keys(lambda: placed.forward.uncompiled(input_copies))
        self._step = _PreparedBatch(batch, inputs, target, keys)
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
            NotFinite: if a loss without a denominator is NaN.
        """
        placed = self._on_device()
        keys: dict[str, Keys] = {}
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
        if math.isnan(loss) and self._denominator[0] is None and not self._objective.is_built_in:
            raise NotFinite(f"the loss is nan. If it is 0/0, a mean over no targets, {DENOMINATOR_ADVICE}")
        grad = Params()
        out = out or {}
        for name, like in params.items():
            tensor = placed.tensors.get(name)
            if tensor is not None and name not in keys and _is_like(tensor.grad, like):
                # Return a view of PyTorch's gradient, to avoid a copy.
                grad[name] = as_numpy(tensor.grad)
                continue
            values = grad[name] = out[name] if name in out else np.empty_like(like)
            if name in keys:
                values[...] = as_numpy(placed.embeddings.gradient(name, keys[name]))
            elif tensor is None or (tensor.requires_grad and tensor.grad is None):
                values[...] = 0
            elif tensor.requires_grad:
                values[...] = as_numpy(tensor.grad)
            else:
                np.subtract(params[name], as_numpy(tensor).astype(params[name].dtype, copy=False), out=values)
        for tensor in placed.tensors.values():
            tensor.grad = None
        return loss, grad

    def example_gradients(self, params: Params, singles: list[Batch], /) -> Params | None:
        """Return the stacked gradients of batches of one example; None if `torch.func` cannot compute them.

        Raises:
            ModelError: if the loss has class weights, which cancel out in the mean over one example.
        """
        if self._objective.has_class_weights:
            raise ModelError(
                "with privacy, each example has its own loss, in which class weights cancel out: use a function such "
                "as lambda output, y: cross_entropy(output, y, weight, reduction='none').mean()"
            )
        if not self._is_checked:
            self.loss_and_grad(params, singles[0])
        placed = self._with_parameters(params)
        examples = []
        placed.train()
        # One by one: padding to the longest example of a batch would let one example affect the others.
        for single in singles:
            with seeded(single.seed):
                examples.append(self._inputs(placed, single))

        def loss(inputs: Any, target: Any) -> Any:
            return self._objective.compute(placed.forward.uncompiled, inputs, target).loss

        with seeded(0):
            untouched = random.random(), np.random.random()
        with seeded(0):
            gradients = stacked_gradients(placed.plain, placed.tensors, loss, examples)
            if (random.random(), np.random.random()) != untouched:
                # The examples have shared random numbers, so their gradients would depend on the rest of the block.
                return None
        if gradients is None:
            return None
        return {name: as_numpy(values) for name, values in gradients.items()}

    def last_denominator(self) -> tuple[float | None, str]:
        """Return the denominator of the last loss, and any reason to doubt that it is a mean over the rows."""
        return self._denominator

    def loss_without_gradient(self, params: Params, batch: Batch, /) -> tuple[float, float] | None:
        """Return the loss of a batch in evaluation mode, and its denominator; None for PyTorch's own losses."""
        if self._objective.is_built_in:
            return None
        placed = self._on_device()
        # A worker has only some rows of a table, and the initial values serve the check just as well.
        placed.embeddings.release()
        placed.copy(params, without=placed.embeddings.weights)
        placed.module.eval()
        with seeded(batch.seed):
            if isinstance(batch.examples, TorchExamples):
                inputs, target = self._objective.split(placed.moved(batch.examples.read_each_seeded(batch.x)))
            else:
                inputs, target = self._inputs(placed, batch)
            # Without `amp`, whose rounding would look like a loss that does not add up.
            loss, denominator, _ = Objective(self._objective.loss).compute(placed.forward.uncompiled, inputs, target)
        return float(loss.detach()), batch.n if denominator is None else denominator

    def _backward(self, placed: _OnDevice, batch: Batch) -> float:
        """Compute the gradients of a batch in training mode, and return its loss; 0 if no target counts."""
        placed.train()
        placed.module.zero_grad(set_to_none=True)
        check = nullcontext() if self._is_checked else placed.checking()
        with seeded(batch.seed), check:
            inputs, target = self._inputs(placed, batch)
            loss, self._denominator = self._objective.backward(placed.forward, inputs, target, batch.n)
            if self._denominator[0] == 0:
                return 0.0
        for name, tensor in placed.tensors.items():
            if tensor.grad is not None and tensor.grad.is_sparse and name not in placed.embeddings.weights:
                # For example, the gradient of `functional.embedding` with `sparse=True`.
                tensor.grad = tensor.grad.to_dense()
        if not self._is_checked:
            self._is_checked = True
            if note := evaluation_note(placed.plain, self._frozen_parts):
                warnings.warn(note, stacklevel=1)
            if unused := [name for name, each in placed.tensors.items() if each.requires_grad and each.grad is None]:
                names = f"{unused[0]} and others" if len(unused) > 1 else unused[0]
                warnings.warn(
                    f"the loss does not depend on {names}, which weight decay "
                    "would still change: freeze such parameters with requires_grad_(False)",
                    stacklevel=1,
                )
        return loss

    def evaluate(self, params: Params, batch: Batch) -> tuple[float, Scores]:
        """Return the loss and the scores of a batch in evaluation mode, block by block.

        Outputs are scored if there is one for each target, or one for each class.
        """
        threads = torch.get_num_threads()
        try:
            placed = self._with_parameters(params)
            placed.module.eval()
            blocks = [(part.n, partial(self._inputs, placed, part)) for part in blocks_of(batch)]
            with seeded(batch.seed):
                return self._objective.evaluate(placed.forward, blocks)
        finally:
            torch.set_num_threads(threads)

    def has_custom_scores(self) -> bool:
        """Return whether the user has given `metrics`."""
        return bool(self._objective.metrics)

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the index of the largest output if the targets are classes, else the output, in evaluation mode."""
        output = self._outputs(params, batch)
        if output.ndim == 2 and output.shape[1] == 1:
            output = output[:, 0]
        elif batch.kind == "classes" and output.ndim == 2:
            output = output.argmax(dim=1)
        if (threshold := self._objective.threshold()) is not None:
            output = (output > threshold).long()
        return as_numpy(output)

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the softmax of the output, shape (n, classes)."""
        return as_numpy(self._outputs(params, batch).float().softmax(dim=1))

    def _outputs(self, params: Params, batch: Batch) -> torch.Tensor:
        """Return the outputs for the inputs of a batch, in evaluation mode."""
        placed = self._with_parameters(params)
        placed.module.eval()
        outputs = []
        with torch.no_grad(), seeded(batch.seed):
            for part in blocks_of(batch):
                if part.examples is None:
                    inputs, _ = self._inputs(placed, part)
                else:
                    inputs = inputs_of(placed.moved(part.examples.read(part.x)))
                output = output_tensor(placed.forward(inputs))
                if output is None:
                    raise ModelError(
                        "the module returns several outputs, so there is no single prediction: call the module itself, "
                        "which paramserver.torch.load returns"
                    )
                outputs.append(output)
        return torch.cat(outputs)

    def whole_theta(self, theta: Params, steps: int) -> Params:
        """Return the `state_dict` of the module after these steps, as arrays."""
        self.release()
        module = without_compiler(self._module)
        theta = self.whole_tables(theta)
        first = {id(parameter): name for name, parameter in module.named_parameters()}
        # Tied weights have several names, and θ uses the first.
        names = {name: first[id(each)] for name, each in module.named_parameters(remove_duplicate=False)}
        whole = {}
        for name, tensor in module.state_dict().items():
            value = theta.get(names.get(name, name))
            if value is None:
                counts = name.endswith(STEP_COUNTER_NAME) and name.replace(STEP_COUNTER_NAME, "running_mean") in theta
                value = as_numpy(tensor) + (steps if counts else 0)
            whole[name] = np.asarray(value, as_numpy(tensor[:0] if tensor.ndim else tensor).dtype)
        return whole

    def trained(self, theta: Mapping[str, NDArray[Any]]) -> torch.nn.Module:
        """Return a copy of the module with trained parameters."""
        whole = self.whole_theta(dict(theta), 0)
        module = copy.deepcopy(without_compiler(self._module))
        set_state(module, whole)
        return module.eval()

    def sample(self) -> Sample:
        """Return a sample of PyTorch's arithmetic on this model's device."""
        return sample(torch.device(self._device or default_device()))

    def _with_parameters(self, params: Mapping[str, Any]) -> _OnDevice:
        placed = self._on_device()
        placed.embeddings.prepare_for_all_rows()
        placed.copy(params)
        return placed

    def _on_device(self) -> _OnDevice:
        # Use one thread, because the thread count affects how sums are rounded. Other workers use the remaining cores.
        if torch.get_num_threads() != 1:
            torch.set_num_threads(1)
        if self._placed is None:
            # Not a copy: the loss may use the module too, for example for a penalty.
            device = self._device or default_device()
            enable_determinism(torch.device(device))
            self._placed = _OnDevice(self._module, self._frozen_parts, device, self._is_borrowed)
        return self._placed

    def _inputs(self, placed: _OnDevice, batch: Batch) -> tuple[Any, Any]:
        if self._step is not None and self._step.batch is batch:
            return self._step.inputs, self._step.target
        if batch.examples is not None:
            return self._objective.split(placed.moved(batch.examples.read(batch.x)))
        x = torch.from_numpy(np.array(batch.x))
        y = torch.from_numpy(np.array(batch.whole_labels if self.classifies(batch) else batch.y))
        return placed.moved(x), placed.moved(y)


class _PreparedBatch(NamedTuple):
    """A batch, its examples on the device, and the rows of tables that it looks up."""

    batch: Batch
    inputs: Any
    target: Any
    keys: dict[str, Keys]


class _OnDevice:
    """The module on the device where it trains, until `release`."""

    def __init__(self, module: torch.nn.Module, frozen_parts: Collection[str], device: str, is_borrowed: bool) -> None:
        self.plain = without_compiler(module)
        parts = dict(self.plain.named_modules())
        self._frozen_parts = [parts[name] for name in frozen_parts]
        self._modes = [(part, part.training) for part in parts.values()]
        self._device = next(self.plain.parameters()).device
        # Training never writes to frozen parameters and tables. The caller's tables are saved in case `forward` does.
        frozen = {name for name, parameter in self.plain.named_parameters() if not parameter.requires_grad}
        constant = frozen if is_borrowed else frozen | sparse_weights(self.plain).keys()
        #: The initial parameters and buffers.
        self.initial = {
            name: tensor.detach() if name in constant else _copy_of(tensor.detach())
            for name, tensor in _all_tensors(self.plain).items()
        }
        self.module = module.to(device)
        self._hooks = allow_single_rows(self.plain)
        #: The tensors of θ by name.
        self.tensors = theta_tensors(self.plain, frozen_parts)
        self.like = next(iter(self.tensors.values()))
        self.forward = Forward(module)
        self.moved = Mover(self.like)
        self.embeddings = SparseEmbeddings(self.plain)

    def release(self) -> None:
        """Restore the module's device, tensors and modes, and remove the hooks."""
        for hook in self._hooks:
            hook.remove()
        self.embeddings.release()
        self.module.zero_grad(set_to_none=True)
        self.module.to(self._device)
        for name, tensor in _all_tensors(self.plain).items():
            _assign(tensor, self.initial[name])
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
            if name in buffers and not name.endswith(STEP_COUNTER_NAME) and not torch.equal(buffer, buffers[name]):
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
                    _assign(tensor, np.asarray(params[name]))


def _all_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {**dict(module.named_parameters()), **dict(module.named_buffers())}


def set_state(module: torch.nn.Module, state: Mapping[str, NDArray[Any]]) -> None:
    """Give a module the values of a `state_dict`."""
    for name, tensor in without_compiler(module).state_dict().items():
        _assign(tensor, np.asarray(state[name]))


def _copy_of(tensor: torch.Tensor) -> torch.Tensor | NDArray[Any]:
    """Return a copy of a tensor. It takes no memory if the tensor was loaded from a file."""
    is_trainable = tensor.is_cpu and tensor.layout == torch.strided and tensor.dtype in _DTYPES
    mapped = on_disk(tensor.numpy()) if is_trainable and type(tensor) is torch.Tensor else None
    return tensor.clone() if mapped is None else mapped


def _assign(tensor: torch.Tensor, values: torch.Tensor | NDArray[Any]) -> None:
    """Write values to a tensor, without a temporary copy if possible."""
    if isinstance(values, np.ndarray):
        # Copy a read-only array, because PyTorch would warn about it.
        values = torch.from_numpy(np.require(values, requirements=["C", "W"]))
    with torch.no_grad():
        tensor.copy_(values)


def _is_like(tensor: torch.Tensor | None, array: NDArray[Any]) -> TypeGuard[torch.Tensor]:
    """Return whether a tensor can replace an array without a conversion."""
    return tensor is not None and tensor.is_cpu and array.dtype == _DTYPES.get(tensor.dtype, np.void)


def theta_tensors(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the tensors of θ by name: trainable parameters, then running statistics."""
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    if not trained:
        raise ModelError("the module has no parameters to train: none has requires_grad")
    return trained | running_statistics(module, frozen_parts)


def running_statistics(module: torch.nn.Module, frozen_parts: Collection[str]) -> dict[str, torch.Tensor]:
    """Return the running means and variances of the batch normalisations that learn them.

    Some modules keep their batch normalisations in evaluation mode during training. Those are left out.
    """
    modes = [(part, part.training) for part in module.modules()]
    module.train()
    statistics: dict[str, torch.Tensor] = {}
    for path, part in module.named_modules():
        learns = part.training and path not in frozen_parts
        if isinstance(part, torch.nn.modules.batchnorm._NormBase) and part.track_running_stats and learns:
            if part.momentum is None:
                raise ModelError(
                    f"{path}: momentum=None averages over all steps, which workers cannot do apart: set a momentum, "
                    "such as 0.1"
                )
            statistics |= {
                f"{path}.{name}".lstrip("."): getattr(part, name) for name in ("running_mean", "running_var")
            }
    for part, mode in modes:
        part.training = mode
    return statistics
