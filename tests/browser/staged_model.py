"""The model of the staged faults. Workers load this file from their folder."""

from __future__ import annotations

import os
import time

from paramserver.models.batches import Batch
from paramserver.models.model import Params
from paramserver.tabular.models.mlp import Mlp


class Digits(Mlp):
    """A perceptron that needs as many seconds for a gradient as its worker's environment says."""

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        time.sleep(float(os.environ["GRADIENT_S"]))
        return super().loss_and_grad(params, batch)
