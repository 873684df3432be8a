"""A multi-layer perceptron in numpy, with analytic gradients; x may be dense or csr."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.model import Layer, Params
from paramserver.tabular.models.curvature import SOFTMAX_CURVATURE, input_curvature
from paramserver.tabular.models.losses import cross_entropy, softmax
from paramserver.tabular.models.option_checks import check_choice, check_count, describe_classes
from paramserver.tabular.models.value_loss import LossOptions
from paramserver.wire.errors import ModelError

ACTIVATIONS = ("relu", "tanh")
OUTPUTS = ("auto", "classes", "value")


@dataclass(frozen=True)
class Mlp(LossOptions):
    """Fully connected layers: softmax and cross-entropy for class labels, otherwise one output and a regression loss.

    Layer i has the tensors `w{i}` (inputs, outputs) and `b{i}` (outputs,). Initial weights are normally distributed
    with variance 2 / (inputs + outputs) (Glorot and Bengio 2010), and initial biases are zero. The bias of a predicted
    value starts in the middle of the labels of the batch, so that labels far from zero do not make the first steps too
    long. The loss is a mean over the batch, plus (l2 + alpha / rows) · ‖w‖² of all weights.
    """

    hidden: Sequence[int] = (256,)
    activation: str = "relu"
    #: Kind of the output. "auto": the type of the labels decides, see `wire.statistics.labels`. The `loss`
    #: "poisson" implies that the output is a value.
    output: str = "auto"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.hidden, list | tuple):
            raise ModelError(f"option 'hidden' is {self.hidden!r}; a list of layer sizes is expected, such as [256]")
        for size in self.hidden:
            check_count("hidden", size, least=1)
        check_choice("activation", self.activation, ACTIVATIONS)
        check_choice("output", self.output, OUTPUTS)
        if self.output == "classes" and self.loss != "squared":
            raise ModelError(f"loss = {self.loss!r} is for values: remove it, or set output='value'")

    def init(self, rng: np.random.Generator, batch: Batch) -> Params:
        """Return random weights, and biases at zero or in the middle of the labels.

        Raises:
            ModelError: if the labels do not fit `output`, or could be either classes or values.
        """
        if self.output == "auto" and self.loss == "squared" and batch.kind == "unknown":
            raise ModelError(
                f"the label has {batch.classes} different whole numbers, which may be values or classes: set the "
                'option output = "value" or output = "classes" of mlp'
            )
        if self.output == "classes" and not batch.classes:
            raise ModelError(
                f"mlp with output = 'classes' needs whole numbers as labels; found {describe_classes(batch)}"
            )
        batch = batch.standardized()
        sizes = [batch.flat.shape[1], *self.hidden, batch.classes if self.classifies(batch) else 1]
        params: Params = {}
        for layer, (inputs, outputs) in enumerate(pairwise(sizes)):
            # Start at zero if there are no hidden layers: the loss is convex, so random weights would not help.
            deviation = (2 / (inputs + outputs)) ** 0.5 if self.hidden else 0.0
            weights = deviation * rng.standard_normal((inputs, outputs))
            params[f"w{layer}"] = weights.astype(batch.y.dtype)
            params[f"b{layer}"] = np.zeros(outputs, batch.y.dtype)
        if not self.classifies(batch):
            params[f"b{len(self.hidden)}"][:] = self._first_intercept(batch)
        return params

    def loss_and_grad(self, params: Params, batch: Batch, out: Params | None = None) -> tuple[float, Params]:
        """Return the loss and its gradient, by back-propagation; the gradient is written to `out` if given."""
        grad: Params = {} if out is None else out
        loss, layers = self._backward(params, batch)
        for w, b, inputs, delta in layers:
            grad[w] = _product(inputs.T, delta, grad.get(w))
            grad[b] = np.add.reduce(delta, axis=0, out=grad.get(b))
            loss += self._penalise(batch, params[w], grad[w])
        return loss, grad

    def max_curvature(self, params: Params, batch: Batch) -> float:
        """Estimate the largest eigenvalue of the Hessian during training, as a sum over the layers."""
        *inputs, output = self._forward(params, batch)
        # The derivative of the output with respect to the outputs of a layer.
        to_output = np.eye(output.shape[1])
        total = 0.0
        for layer in reversed(range(len(inputs))):
            total += float(np.linalg.norm(to_output, 2)) ** 2 * input_curvature(inputs[layer], batch.weights)
            if layer:
                typical_slope = np.sqrt(np.square(self._slope(inputs[layer]), dtype=np.float64).mean())
                to_output = typical_slope * params[f"w{layer}"] @ to_output
        if self.classifies(batch):
            return SOFTMAX_CURVATURE * total + 2 * self._strength(batch)
        if self.loss == "squared" and self.hidden and batch.label_scaling is None:
            # The weights must grow to reach large labels, and the curvature grows with them.
            total *= max(1.0, float(np.std(batch.y))) ** (2 - 2 / len(inputs))
        return self._max_curvature_of_score(batch) * total + 2 * self._strength(batch)

    def loss_unit(self, batch: Batch) -> float:
        """Return the factor that converts the loss to the unit of the labels."""
        return 1.0 if self.classifies(batch) else super().loss_unit(batch)

    def dense_layers(self, params: Params, batch: Batch) -> list[Layer] | None:
        """Return the layers, the last one first; None if the loss has other terms."""
        if not self._has_only_layers():
            return None
        return self._backward(params, batch)[1]

    def _backward(self, params: Params, batch: Batch) -> tuple[float, list[Layer]]:
        """Return the loss and the layers."""
        *inputs, output = self._forward(params, batch)
        if self.classifies(batch):
            loss, delta = cross_entropy(output, batch.labels, batch.weights)
        else:
            loss, delta = self._value_loss(output[:, 0], batch.standardized().y, batch.weights)
            delta = delta[:, None]
        layers = []
        for layer in reversed(range(len(inputs))):
            layers.append(Layer(f"w{layer}", f"b{layer}", inputs[layer], delta))
            if layer:
                delta = delta @ params[f"w{layer}"].T
                delta *= self._slope(inputs[layer])
        return loss, layers

    def predict(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return class numbers or values, shape (n,)."""
        output = self._forward(params, batch)[-1]
        return np.argmax(output, axis=1) if self.classifies(batch) else self._values(output[:, 0], batch)

    def predict_proba(self, params: Params, batch: Batch) -> NDArray[Any]:
        """Return the probability of each class, shape (n, classes)."""
        if not self.classifies(batch):
            raise ModelError("this mlp predicts values, which have no probabilities")
        return softmax(self._forward(params, batch)[-1])

    def classifies(self, batch: Batch) -> bool:
        """Return whether the labels are classes and not values; see `output`."""
        if self.loss != "squared":
            return False
        return batch.classes > 0 and (self.output == "classes" or (self.output == "auto" and batch.kind == "classes"))

    def _forward(self, params: Params, batch: Batch) -> list[Any]:
        """Return the input of every layer, followed by the output before any softmax."""
        values = [batch.flat]
        for layer in range(len(self.hidden) + 1):
            value = np.asarray(values[-1] @ params[f"w{layer}"])
            value += params[f"b{layer}"]
            if layer < len(self.hidden):
                self._activate(value)
            values.append(value)
        return values

    def _activate(self, values: NDArray[Any]) -> None:
        if self.activation == "relu":
            # Comparing with a row of zeros is three times as fast as comparing with the scalar 0.
            np.maximum(values, np.zeros(values.shape[-1], values.dtype), out=values)
        else:
            np.tanh(values, out=values)

    def _slope(self, activated: NDArray[Any]) -> NDArray[Any]:
        """Return the derivative of the activation at these output values."""
        return activated > 0 if self.activation == "relu" else 1 - np.square(activated)


def _product(inputs: Any, delta: NDArray[Any], out: NDArray[Any] | None) -> NDArray[Any]:
    """Return `inputs`, dense or sparse, times `delta`, in `out` if given."""
    if isinstance(inputs, np.ndarray):
        return np.matmul(inputs, delta, out=out)
    product = np.asarray(inputs @ delta)
    if out is None:
        return product
    np.copyto(out, product)
    return out
