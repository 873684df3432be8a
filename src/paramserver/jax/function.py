"""A JAX loss function, over any tree of arrays, as a model."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import jax
import numpy as np
from numpy.typing import NDArray

from paramserver.models.arithmetic_sample import Sample, sample_inputs
from paramserver.models.array_examples import ArrayExamples, array_examples
from paramserver.models.batches import Batch
from paramserver.models.denominators import checked_denominator, split_loss
from paramserver.models.examples import tree_map
from paramserver.models.framework_model import (
    FrameworkModel,
    blocks_of,
    check_table_batch,
    scores_of,
)
from paramserver.models.model import Params
from paramserver.models.scores import Scores, with_denominator
from paramserver.system.cores import local_rank
from paramserver.wire.errors import ModelError


class JaxFunction(FrameworkModel):
    """A loss function and the initial parameters as a model.

    Args:
        loss: a function (params, x, y), or (params, x, y, key) with a random key, that returns the mean loss,
            or a dict with "loss" and "denominator".
        params: a pytree of float arrays of any shapes. The loss function gets a tree with the same shapes.
        deterministic: if False, a GPU may use faster algorithms, whose rounding differs from run to run.
    """

    # These defaults also serve stored models that lack the attributes.
    _is_deterministic = True
    #: The `jax_default_matmul_precision` of the process that has sent this model.
    _precision: str | None = None
    #: The loss without its gradient, compiled like `_compiled`.
    _compiled_loss: Callable[..., Any] | None = None

    def __init__(self, loss: Callable[..., Any], params: Any, deterministic: bool = True) -> None:
        self._loss = loss
        self._is_deterministic = deterministic
        self._tree = jax.tree.map(np.asarray, params)
        self._takes_key = _accepts_key(loss)
        #: Compiled in each process when it is first needed.
        self._compiled: Callable[..., Any] | None = None
        #: The denominator that the last loss has stated, if any.
        self._denominator: float | None = None

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {
            "_compiled": None,
            "_compiled_loss": None,
            "_denominator": None,
            "_has_x64": jax.config.jax_enable_x64,
            "_precision": self._precision or jax.config.jax_default_matmul_precision,
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Restore the flag explicitly: other processes do not inherit a value that the program has set in Python.
        jax.config.update("jax_enable_x64", state.pop("_has_x64"))
        self.__dict__ |= state

    def examples(self, data: Any, has_targets: bool = True) -> ArrayExamples:
        """Return arrays, or pairs and dicts of arrays, as examples."""
        return array_examples(data, has_targets)

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:  # noqa: ARG002
        """Return copies of the arrays of the tree, by their path."""
        return {name: values.copy() for name, values in arrays_of(self._tree).items()}

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        """Return the loss of a batch and its gradient; both are 0 if the denominator is 0."""
        if self._compiled is None:
            self._compiled = self._compile(jax.value_and_grad(self._split_loss, has_aux=True))
        with self._on_device():
            (loss, denominator), gradient = self._compiled(tree_of(self._tree, params), *self._arguments(batch))
        self._denominator = None if denominator is None else checked_denominator(denominator)
        if self._denominator == 0:
            return 0.0, {name: np.zeros_like(values) for name, values in params.items()}
        return float(loss), arrays_of(gradient)

    def _compile(self, function: Callable[..., Any]) -> Any:
        # Unlike `XLA_FLAGS`, this works after JAX has started. It also stops XLA from choosing kernels by timing them.
        if self._is_deterministic and jax.default_backend() == "gpu":
            return jax.jit(function, compiler_options={"xla_gpu_deterministic_ops": True})
        return jax.jit(function)

    @contextmanager
    def _on_device(self) -> Iterator[None]:
        """Compute with the sender's precision. Unless the program has chosen one, the GPUs go to processes in turn."""
        devices = jax.local_devices()
        with (
            jax.default_device(jax.config.jax_default_device or devices[local_rank() % len(devices)]),
            jax.default_matmul_precision(self._precision or jax.config.jax_default_matmul_precision),
        ):
            yield

    def sample(self) -> Sample:
        """Return a sample of JAX's arithmetic on this machine."""

        def compute(x: Any, w: Any) -> Any:
            scores = x @ w
            return jax.numpy.column_stack([scores, jax.nn.log_softmax(scores), jax.numpy.tanh(scores), x.sum(1)])

        with self._on_device():
            values = self._compile(compute)(*(each.astype(np.float32) for each in sample_inputs()))
        return Sample(f"jax {jax.__version__} on {values.device.device_kind}", np.asarray(values))

    def last_denominator(self) -> tuple[float | None, str]:
        """Return the denominator that the last loss has stated, if any."""
        return self._denominator, ""

    def loss_without_gradient(self, params: Params, batch: Batch, /) -> tuple[float, float]:
        """Return the loss of a batch and its denominator, from the function that training has already compiled."""
        loss, _ = self.loss_and_grad(params, batch)
        return loss, batch.n if self._denominator is None else self._denominator

    def _split_loss(self, *arguments: Any) -> tuple[Any, Any]:
        loss, denominator = split_loss(self._loss(*arguments))
        if isinstance(loss, tuple | list | dict):
            raise ModelError(
                f'the loss function returned a {type(loss).__name__}: return a single number, or a dict with "loss" '
                'and "denominator"'
            )
        return loss, denominator

    def evaluate(self, params: Params, batch: Batch) -> tuple[float, Scores]:
        """Return the loss of a batch, block by block; there is no score without a function that predicts."""
        tree = tree_of(self._tree, params)
        if self._compiled_loss is None:
            self._compiled_loss = self._compile(self._split_loss)
        losses = []
        sizes = []
        for part in blocks_of(batch):
            with self._on_device():
                loss, denominator = self._compiled_loss(tree, *self._arguments(part))
            if size := part.n if denominator is None else checked_denominator(denominator):
                losses.append(float(loss))
                sizes.append(size)
        return float(np.average(losses, weights=sizes)) if sizes else math.nan, with_denominator(sum(sizes))

    def _arguments(self, batch: Batch) -> tuple[Any, ...]:
        """Return the inputs and the targets of a batch, and a random key if the loss takes one."""
        if batch.examples is None:
            check_table_batch(batch)
            if batch.hashed is not None:
                raise ModelError("JAX models do not support `hash`: use `categories`")
            x = batch.x
            y = batch.whole_labels if self.classifies(batch) else batch.y
        else:
            x, y = batch.examples.read(batch.x)
        x = tree_map(_with_jax_integers, x)
        y = tree_map(_with_jax_integers, y)
        return (x, y, jax.random.key(batch.seed % 2**32)) if self._takes_key else (x, y)


class JaxPredictor(JaxFunction):
    """A `JaxFunction` with `predict`, a function (params, x) that returns class numbers or values."""

    def __init__(self, predict: Callable[[Any, Any], Any], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._predict = predict

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return what the user's function predicts."""
        tree = tree_of(self._tree, params)
        with self._on_device():
            blocks = [np.asarray(self._predict(tree, self._arguments(part)[0])) for part in blocks_of(batch)]
        return np.concatenate(blocks)

    def evaluate(self, params: Params, batch: Batch) -> tuple[float, Scores]:
        """Return the loss and the scores of a batch, block by block."""
        loss, scores = super().evaluate(params, batch)
        predicted = self.predict(params, batch)
        targets = [self._arguments(part)[1] for part in blocks_of(batch)]
        if not all(isinstance(target, np.ndarray) for target in targets):
            return loss, scores
        target = np.concatenate(targets)
        return loss, scores | scores_of(target, predicted, None) if predicted.shape == target.shape else scores


def _accepts_key(loss: Callable[..., Any]) -> bool:
    """Return whether a loss function takes a random key, that is, has a fourth parameter without a default."""
    parameters = [*inspect.signature(loss).parameters.values()][3:]
    return any(each.default is each.empty and each.kind is not each.VAR_KEYWORD for each in parameters)


def _with_jax_integers(values: NDArray[Any]) -> NDArray[Any]:
    """Convert integers to the dtype that JAX uses, and refuse any that JAX would silently truncate."""
    if values.dtype.kind not in "iu":
        return values
    ints = values.astype(jax.dtypes.canonicalize_dtype(values.dtype))
    wrong = ints != values
    if wrong.any():
        raise ModelError(
            f"the whole number {values[wrong][0]:.0f} does not fit {ints.dtype}, which JAX uses: set the environment "
            "variable JAX_ENABLE_X64=1"
        )
    return ints


def arrays_of(tree: Any) -> Params:
    """Return the arrays of a tree by their path, such as `layers.0.w`.

    Raises:
        ModelError: if a leaf is not an array of floats.
    """
    arrays: Params = {}
    for path, leaf in jax.tree_util.tree_flatten_with_path(tree)[0]:
        name = ".".join(str(getattr(part, "key", getattr(part, "idx", getattr(part, "name", part)))) for part in path)
        if name in arrays:
            raise ModelError(f"the tree has two arrays with the name {name!r}: rename one of them")
        arrays[name or "params"] = array = np.asarray(leaf)
        if array.dtype.name in ("bfloat16", "float16"):
            raise ModelError(
                f"the parameter {name!r} is {array.dtype}, in which small updates would be lost: keep the parameters "
                "in float32, and convert them in the loss function"
            )
        if array.dtype.kind != "f":
            raise ModelError(f"the parameter {name!r} is {array.dtype}, and cannot be trained: keep it out of the tree")
    return arrays


def tree_of(like: Any, arrays: Params) -> Any:
    """Return a tree with the structure of `like`, filled from `arrays`, which are named as in `arrays_of`."""
    return jax.tree.unflatten(jax.tree.structure(like), [arrays[name] for name in arrays_of(like)])
