"""Trains a module with the optimizer on the server, with the arguments in the order of `paramserver.torch.train`."""

from __future__ import annotations

from typing import Any

import paramserver as ps


def train(module: Any, loss: Any, data: Any, **settings: Any) -> ps.Result:
    return ps.train(module, data, loss=loss, **settings)
