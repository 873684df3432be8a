"""A script with several loops. It is copied into a project, beside `settings.json`; variables inject its faults."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset


def disturb(place: str) -> None:
    """Inject the fault that DISTURB names for this place, such as "die@after 1", once in a run."""
    for each in os.environ.get("DISTURB", "").split(","):
        action, _, where = each.partition("@")
        if where != place or Path(each).exists():
            continue
        Path(each).touch()
        if action == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        elif action == "raise":
            raise ValueError("planted")
        elif action == "interrupt":
            os.kill(os.getppid(), signal.SIGINT)
        elif action == "term":
            os.kill(os.getpid(), signal.SIGTERM)
        elif action == "hang":
            time.sleep(600)


class Rows(TensorDataset):
    def __getitem__(self, index: int) -> tuple[torch.Tensor, ...]:
        if torch.utils.data.get_worker_info():
            disturb("loader")
        return super().__getitem__(index)


def main() -> None:
    settings = json.loads(Path(os.environ.get("SETTINGS", "settings.json")).read_text(encoding="utf-8"))
    if Path("best.json").exists():
        Path("best.json").read_bytes()
    # Late on purpose: the settings belong to the run even if they were read before this import.
    from paramserver.torch import join

    torch.manual_seed(0)
    X = torch.randn(48, 5) + float(os.environ.get("SHIFT", "0"))
    for fold in range(settings["folds"]):
        rows = torch.randperm(48)[:32]
        loader = DataLoader(
            Rows(X[rows], X[rows, :1]), 8, shuffle=True, num_workers=int(os.environ.get("LOADERS", "0"))
        )
        model = torch.nn.Linear(5, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
        run = join(model, optimizer, shards=2)
        for epoch in run.epochs(int(os.environ.get("EPOCHS", "3"))):
            for step in run.steps(loader):
                for x, y in step:
                    step.backward(settings["scale"] * torch.nn.functional.mse_loss(model(x), y))
                optimizer.step()
                optimizer.zero_grad()
                if run.is_main:
                    print("step", fold, step.number)
                    if os.environ.get("KEEPS_BEST"):
                        Path("best.tmp").write_text("0", encoding="utf-8")
                        Path("best.tmp").replace("best.json")
                    disturb(f"step {fold} {step.number}")
                time.sleep(float(os.environ.get("PAUSE_S", "0")))
            if run.is_main:
                disturb(f"validation {fold} {epoch}")
            if str(epoch) == os.environ.get("BREAK_AT"):
                break
        if run.is_main:
            disturb(f"after {fold}")
            Path(f"fold-{fold}.txt").write_text(repr(model.weight.tolist()), encoding="utf-8")
            print("result", fold, model.weight.tolist())


if __name__ == "__main__":
    main()
