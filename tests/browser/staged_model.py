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


class Failing(Digits):
    """Prints hostile text, and fails after 40 gradients."""

    count = 0

    def loss_and_grad(self, params: Params, batch: Batch) -> tuple[float, Params]:
        self.count += 1
        if self.count == 1:
            print("long" * 200_000)
        if self.count > 40:
            raise ValueError("<i>planted</i> in batch 41")
        print(f"10%\r\x1b[31mbatch {self.count}\x1b[0m </pre><img src=x onerror=hacked=1>", flush=True)
        return super().loss_and_grad(params, batch)
