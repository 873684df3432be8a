"""A PyTorch module as a model: the parameters have the names of its `state_dict`."""

from __future__ import annotations

import hashlib
import math
import random
import re
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.arithmetic_sample import Sample
from paramserver.models.batches import Batch
from paramserver.models.denominators import DENOMINATOR_ADVICE
from paramserver.models.examples import tree_map
from paramserver.models.framework_model import FrameworkModel, PreparedBatch, blocks_of
from paramserver.models.model import Params
from paramserver.models.scores import Scores
from paramserver.torch.model.arithmetic import Precision, current_precision, sample, using_precision
from paramserver.torch.model.determinism import deterministic_on
from paramserver.torch.model.embeddings.export import with_whole_weights
from paramserver.torch.model.embeddings.stand_in import check_not_loaded
from paramserver.torch.model.embeddings.weights import (
    TRAINED_SCALE,
    check_initial_rows,
    check_meta_tensors,
    copy_without_rows,
    sparse_weights,
)
from paramserver.torch.model.examples import TorchExamples, examples_of, inputs_of
from paramserver.torch.model.layers import (
    checked_device,
    device_for,
    evaluation_note,
    parts_in_evaluation,
    without_compiler,
)
from paramserver.torch.model.loss_names import describe_loss
from paramserver.torch.model.objective import Objective, as_numpy, output_tensor
from paramserver.torch.model.outputs import THRESHOLDS, probabilities_of
from paramserver.torch.model.placement import OnDevice, is_like, running_statistics, theta_tensors
from paramserver.torch.model.random_numbers import seeded
from paramserver.torch.model.state import check_state_names, restore_untrained, state_of, trained_copy
from paramserver.torch.model.table_batches import table_inputs, table_labels
from paramserver.torch.model.vmap import stacked_gradients
from paramserver.wire.errors import ModelError, NotFinite
from paramserver.wire.tensors.embeddings import Keys, Table

#: What a layer prints that does not affect its outputs.
_IRRELEVANT_SETTINGS = re.compile("0x[0-9a-fA-F]+|, sparse=True")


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
        deterministic: whether a GPU uses only algorithms that give the same bits every time.

    Raises:
        ModelError: if the module has a tensor without values that is not an embedding table, or its `state_dict`
            renames a parameter.
    """

    # These defaults also serve stored models that lack the attributes.
    _is_deterministic = True
    #: The precision of the process that has sent this model; None in that process.
    _precision: Precision | None = None

    def __init__(
        self,
        module: torch.nn.Module,
        loss: Callable[[Any, Any], Any] | None,
        device: str = "",
        amp: bool = False,
        metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
        deterministic: bool = True,
    ) -> None:
        check_not_loaded(without_compiler(module))
        check_meta_tensors(without_compiler(module))
        check_state_names(without_compiler(module))
        self._module = module
        self._objective = Objective(loss, amp, metrics)
        self._device = device
        self._is_deterministic = deterministic
        #: Parts that stay in evaluation mode while the module trains, such as frozen batch normalisations.
        self._frozen_parts = parts_in_evaluation(without_compiler(module))
        #: The module on its device, with its tensors of θ; None until it is first used in this process.
        self._placed: OnDevice | None = None
        #: The batch that `keys` was last called for, by shard, until its gradient is computed.
        self._steps: dict[tuple[int, ...], PreparedBatch] = {}
        #: Whether the first step has been checked for changes that would be lost, see `OnDevice.checking`.
        self._is_checked = False
        #: The denominator of the last loss, and any reason to doubt that the loss is a mean over the rows.
        self._denominator: tuple[float | None, str] = None, ""
        #: Lets threads take turns to predict and evaluate, because each pass replaces the module's sparse weights.
        self._lock = threading.RLock()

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
            "_lock": None,
            "_steps": {},
            "_denominator": (None, ""),
            "_default_dtype": torch.get_default_dtype(),
            "_precision": self._precision or current_precision(),
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        torch.set_default_dtype(state.pop("_default_dtype"))
        self.__dict__ |= state
        self._lock = threading.RLock()

    def release(self) -> None:
        """Restore the module to its state before training."""
        if self._placed is not None:
            self._placed.release()
            self._placed = None

    def keep_copy(self) -> None:
        """Switch to a copy of the module, so that its owner is free to change the original.

        The copy has no rows in its sparse weights, because predictions read them from θ.
        """
        self.release()
        weights = sparse_weights(without_compiler(self._module))
        # Keep the original if copying fails, for example because an attribute holds a tensor with a gradient.
        with suppress(Exception):
            self._module, self._objective.loss = copy_without_rows((self._module, self._objective.loss), weights)

    @property
    def module(self) -> torch.nn.Module:
        """The module, without the wrapper of `torch.compile`."""
        return without_compiler(self._module)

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
        """Return copies of the current parameters of the module, and its running statistics.

        A sparse weight is a read-only view instead. It is left out if it is on the meta device.

        Raises:
            ModelError: if this is the model of a result, which has no initial rows any more; see also
                `check_initial_rows`.
        """
        plain = without_compiler(self._module)
        weights = sparse_weights(plain)
        check_initial_rows(weights, warn=False)
        initial = {} if self._placed is None else self._placed.initial
        params = Params()
        for name, tensor in theta_tensors(plain, self._frozen_parts).items():
            if name not in weights:
                params[name] = as_numpy(initial.get(name, tensor)).copy()
            elif not tensor.is_meta:
                params[name] = as_numpy(tensor)
                params[name].flags.writeable = False
            elif weights[name].is_whole:
                raise ModelError(f"a trained model has no initial rows of {name}: train a new module, with start=")
        return params

    def tables(self) -> dict[str, Table]:
        """Return an embedding table for each weight of an embedding with `sparse=True`. The keys are row numbers."""
        with self._lock:
            return {name: weight.table for name, weight in sparse_weights(without_compiler(self._module)).items()}

    def keys(self, batch: Batch) -> dict[str, Keys]:
        """Return the numbers of the rows that the batch looks up in the tables, in training mode."""
        placed = self._on_device()
        # The examples are read once, although the module gets them twice. Reading a table draws no random numbers.
        with nullcontext() if batch.examples is None else seeded(batch.seed ^ 1):
            inputs, target = self._inputs(placed, batch)
        # Clone the inputs, because some modules modify them in place.
        input_copies = tree_map(torch.clone, inputs)
        placed.train()
        with self._repeatable(batch.seed), self._objective.autocast(placed.forward):
            keys = placed.embeddings.training_keys(lambda: placed.forward.uncompiled(input_copies))
        self._steps[batch.place[:2]] = PreparedBatch(batch, [(inputs, target)], keys)
        return keys

    def _pop_step(self, batch: Batch) -> PreparedBatch:
        """Return a batch as `keys` has read it. A worker may pull rows for several shards before it computes."""
        step = self._steps.get(batch.place[:2])
        if step is None or step.batch.place != batch.place or not np.array_equal(step.batch.x, batch.x):
            self.keys(batch)
        return self._steps.pop(batch.place[:2])

    def loss_and_grad(self, params: Params, batch: Batch, out: Params | None = None) -> tuple[float, Params]:
        """Return the loss of a batch in training mode, and its gradient.

        The gradient of a running statistic is its old value minus its new one, see `TensorGroup.average`.

        Raises:
            ModelError: if the module changes another buffer, which would be lost.
            NotFinite: if a loss without a denominator is NaN.
        """
        placed = self._on_device()
        step = self._pop_step(batch) if placed.embeddings.weights else None
        placed.copy(params)
        loss, rows = self._backward(placed, params, batch, step)
        tensors = placed.tensors | rows
        if math.isnan(loss) and self._denominator[0] is None and not self._objective.is_built_in:
            raise NotFinite(f"the loss is nan. If it is 0/0, a mean over no targets, {DENOMINATOR_ADVICE}")
        grad = Params()
        out = out or {}
        for name, like in params.items():
            tensor = tensors.get(name)
            if tensor is not None and is_like(tensor.grad, like):
                # Return a view of PyTorch's gradient, to avoid a copy.
                grad[name] = as_numpy(tensor.grad)
                continue
            values = grad[name] = out[name] if name in out else np.empty_like(like)
            if tensor is None or (tensor.requires_grad and tensor.grad is None):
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
        with self._repeatable(0):
            gradients = stacked_gradients(placed.plain, placed.tensors, loss, examples)
            if (random.random(), np.random.random()) != untouched:
                # The examples have shared random numbers, so their gradients would depend on the rest of the block.
                return None
        if gradients is None:
            return None
        return {name: as_numpy(values) for name, values in gradients.items()}

    def thread_settings(self) -> object:
        """Return the calling thread's gradient mode, autocasting, default device and CUDA stream."""
        autocasts = torch.is_autocast_enabled("cpu"), torch.is_autocast_enabled("cuda")
        stream = torch.cuda.current_stream() if torch.cuda.is_initialized() else None
        return torch.is_grad_enabled(), autocasts, torch.get_default_device(), stream

    def last_denominator(self) -> tuple[float | None, str]:
        """Return the denominator of the last loss, and any reason to doubt that it is a mean over the rows."""
        return self._denominator

    def loss_without_gradient(self, params: Params, batch: Batch, /) -> tuple[float, float] | None:
        """Return the loss of a batch in evaluation mode, and its denominator; None for PyTorch's own losses."""
        if self._objective.is_built_in:
            return None
        placed = self._with_parameters(params)
        placed.module.eval()
        # A worker has not pulled the rows of this batch, and made-up rows serve the check just as well.
        with self._repeatable(batch.seed), placed.embeddings.with_made_up_rows():
            if isinstance(batch.examples, TorchExamples):
                inputs, target = self._objective.split(placed.moved(batch.examples.read_each_seeded(batch.x)))
            else:
                inputs, target = self._inputs(placed, batch)
            # Without `amp`, whose rounding would look like a loss that does not add up.
            loss, denominator, *_ = Objective(self._objective.loss).compute(placed.forward.uncompiled, inputs, target)
        return float(loss.detach()), batch.n if denominator is None else denominator

    def _backward(
        self, placed: OnDevice, params: Params, batch: Batch, step: PreparedBatch | None
    ) -> tuple[float, dict[str, torch.Tensor]]:
        """Compute the gradients of a batch in training mode.

        Returns:
            The loss, which is 0 if no target counts, and the rows of each table with their gradients.
        """
        placed.train()
        placed.module.zero_grad(set_to_none=True)
        check = nullcontext() if self._is_checked else placed.checking()
        keys = {} if step is None else step.keys
        with self._repeatable(batch.seed), check, placed.embeddings.with_rows(keys, params) as rows:
            inputs, target = self._inputs(placed, batch) if step is None else step.parts[0]
            loss, self._denominator = self._objective.backward(placed.forward, inputs, target, batch.n)
            if self._denominator[0] == 0:
                return 0.0, rows
        for tensor in placed.tensors.values():
            if tensor.grad is not None and tensor.grad.is_sparse:
                # For example, the gradient of `functional.embedding` with `sparse=True`.
                tensor.grad = tensor.grad.to_dense()
        if not self._is_checked:
            self._is_checked = True
            if note := evaluation_note(placed.plain, self._frozen_parts):
                warnings.warn(note, stacklevel=1)
            tensors = placed.tensors | rows
            if unused := [name for name, each in tensors.items() if each.requires_grad and each.grad is None]:
                names = f"{unused[0]} and others" if len(unused) > 1 else unused[0]
                warnings.warn(
                    f"the loss does not depend on {names}, which weight decay "
                    "would still change: freeze such parameters with requires_grad_(False)",
                    stacklevel=1,
                )
        return loss, rows

    def evaluate(self, params: Params, batch: Batch) -> tuple[float, Scores]:
        """Return the loss and the scores of a batch in evaluation mode, block by block.

        Outputs are scored if there is one for each target, or one for each class.
        """
        threads = torch.get_num_threads()
        try:
            with self._evaluating(params, batch.seed) as placed:
                blocks = [(part.n, partial(self._inputs, placed, part)) for part in blocks_of(batch)]
                return self._objective.evaluate(placed.forward, blocks)
        finally:
            torch.set_num_threads(threads)

    def prepare_evaluation(self, params: Params, batch: Batch) -> PreparedBatch:
        """Read a batch, and find the rows that the module and the loss look up in evaluation mode."""
        placed = self._with_parameters(params)
        placed.module.eval()
        with seeded(batch.seed ^ 1):
            parts = [self._inputs(placed, part) for part in blocks_of(batch)]

        def compute() -> None:
            for part in parts:
                # Clone the examples, because some modules modify them in place.
                self._objective.compute(placed.forward.uncompiled, *tree_map(torch.clone, part))

        with self._repeatable(batch.seed):
            return PreparedBatch(batch, parts, placed.embeddings.keys(compute))

    def evaluate_prepared(self, params: Params, prepared: PreparedBatch) -> tuple[float, Scores]:
        """Return what `evaluate` returns. For each table, `params` has only the rows of `prepared.keys`."""
        placed = self._with_parameters(params)
        placed.module.eval()
        blocks = [
            (block.n, partial(prepared.parts.__getitem__, number))
            for number, block in enumerate(blocks_of(prepared.batch))
        ]
        with self._repeatable(prepared.batch.seed), placed.embeddings.with_rows(prepared.keys, params):
            return self._objective.evaluate(placed.forward, blocks)

    def has_custom_scores(self) -> bool:
        """Return whether the user has given `metrics`."""
        return bool(self._objective.metrics)

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the index of the largest output if the targets are classes, else the output, in evaluation mode."""
        output = self._outputs(params, batch)
        kind = self._objective.output_kind
        if output.ndim == 2 and output.shape[1] == 1:
            output = output[:, 0]
        elif output.ndim == 2 and kind not in THRESHOLDS and self.classifies(batch):
            output = output.argmax(dim=1)
        return as_numpy((output > THRESHOLDS[kind]).long() if kind in THRESHOLDS else output)

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the probabilities of the classes, shape (n, classes); see `probabilities_of`."""
        return as_numpy(probabilities_of(self._outputs(params, batch), self._objective.output_kind))

    def classifies(self, batch: Batch) -> bool:
        """Return whether the targets are classes. For a table, the loss decides, and not the type of the labels."""
        kind = self._objective.output_kind
        return super().classifies(batch) if batch.examples is not None or kind == "unknown" else kind != "values"

    def _outputs(self, params: Params, batch: Batch) -> torch.Tensor:
        """Return the outputs for the inputs of a batch, in evaluation mode."""
        outputs = []
        with self._evaluating(params, batch.seed) as placed, torch.no_grad():
            for part in blocks_of(batch):
                if part.examples is None:
                    inputs = placed.moved(table_inputs(part))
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

    def description(self) -> dict[str, Any]:
        """Return the loss with its arguments, a digest of the layers' printed settings, and the initial rows."""
        layers = [
            (name, type(layer).__name__ if name else "", _IRRELEVANT_SETTINGS.sub("", layer.extra_repr()))
            for name, layer in self.module.named_modules()
        ]
        digest = hashlib.sha256(ascii(layers).encode()).hexdigest()[:12]
        scales = {name: each.table.scale for name, each in sparse_weights(self.module).items() if not each.is_whole}
        return {"loss": describe_loss(self._objective.loss), "layers": digest, "initial_scales": scales}

    def restore(self, theta: Params, description: Mapping[str, Any], seed: int, /) -> Params:
        """Give the module its saved frozen parameters and buffers, and return θ; see `with_whole_weights`."""
        self.release()
        scales = description.get("initial_scales", {})
        for name, weight in sparse_weights(self.module).items():
            if name in scales:
                setattr(weight.layers[0], TRAINED_SCALE, scales[name])
        theta = with_whole_weights(self.module, theta, scales, seed)
        restore_untrained(self.module, theta)
        return theta

    def whole_theta(self, theta: Params, steps: int) -> Params:
        """Return the `state_dict` of the module after these steps, as arrays; see `state_of`."""
        self.release()
        return state_of(without_compiler(self._module), theta, steps)

    def trained(self, theta: Mapping[str, NDArray[Any]], seed: int) -> torch.nn.Module:
        """Return a copy of the module with trained parameters. `seed` is that of the job."""
        with self._lock:
            self.release()
            return trained_copy(without_compiler(self._module), theta, seed).eval()

    def sample(self) -> Sample:
        """Return a sample of PyTorch's arithmetic on this model's device."""
        device = checked_device(device_for(self._device))
        with self._arithmetic(device):
            return sample(device)

    @contextmanager
    def _repeatable(self, seed: int) -> Iterator[None]:
        """Make a pass of the module give the same bits in every process, and restore PyTorch's settings after it."""
        with self._arithmetic(self._on_device().device), seeded(seed):
            yield

    @contextmanager
    def _arithmetic(self, device: torch.device) -> Iterator[None]:
        with (
            using_precision(self._precision),
            deterministic_on(device) if self._is_deterministic else nullcontext(),
            # In the module's own code, "cuda" must mean this process's GPU. Each thread has its own current device.
            torch.cuda.device(device) if device.type == "cuda" else nullcontext(),
        ):
            yield

    @contextmanager
    def _evaluating(self, params: Params, seed: int) -> Iterator[OnDevice]:
        """Give one thread the module in evaluation mode, with these parameters and their whole tables."""
        with self._lock:
            placed = self._with_parameters(params)
            placed.module.eval()
            with self._repeatable(seed), placed.embeddings.with_tables(params):
                yield placed

    def _with_parameters(self, params: Mapping[str, Any]) -> OnDevice:
        placed = self._on_device()
        placed.copy(params)
        return placed

    def _on_device(self) -> OnDevice:
        # Use one thread, because the thread count affects how sums are rounded. Other workers use the remaining cores.
        if torch.get_num_threads() != 1:
            torch.set_num_threads(1)
        if self._placed is None:
            # Not a copy: the loss may use the module too, for example for a penalty.
            self._placed = OnDevice(self._module, self._frozen_parts, device_for(self._device))
        return self._placed

    def _inputs(self, placed: OnDevice, batch: Batch) -> tuple[Any, Any]:
        if batch.examples is not None:
            return self._objective.split(placed.moved(batch.examples.read(batch.x)))
        return placed.moved(table_inputs(batch)), placed.moved(table_labels(batch, self._objective.output_kind))
