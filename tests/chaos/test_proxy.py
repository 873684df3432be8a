"""A proxy that loses and repeats messages changes nothing but the time that training takes."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from paramserver import Job, Update, train
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.framing import encode
from tests.chaos.faults import proxied
from tests.chaos.message_proxy import LOSE, REPEAT, Faults, Lost

HEARTBEAT = pb.TrainRequest(heartbeat=pb.Heartbeat()).SerializeToString()
PUSH = pb.TrainRequest(push=pb.Push(shard=1), payload=b"12345678").SerializeToString()
WORK = bytes(encode(pb.TrainResponse(work=pb.Work(version=3, last=True))))


def test_each_fault_hits_one_training_message_and_the_seed_chooses_the_direction() -> None:
    def fault_sequence(seed: int) -> list[str]:
        faults, told = Faults(seed), []
        for kind in (LOSE, REPEAT) * 4:
            faults.ask(kind)
        for _ in range(8):
            for direction, message in (("up", HEARTBEAT), ("up", PUSH), ("down", WORK)):
                try:
                    told.append(f"{direction} {faults.copies(direction, message)}")
                except Lost:
                    told.append(f"{direction} lost")
            assert told[-3] == "up 1", "a heartbeat is left alone"
        return told

    assert fault_sequence(1) == fault_sequence(1) != fault_sequence(2)
    assert fault_sequence(1).count("up lost") + fault_sequence(1).count("down lost") == 4
    assert fault_sequence(1).count("up 2") + fault_sequence(1).count("down 2") == 4


#: θ of 2.4 MB is two chunks; steps are long enough for faults to hit many of them.
WIDE = """
import time
import numpy as np

class Wide:
    def init(self, rng, batch):
        return {"a": np.ones(600_000, np.float32)}

    def loss_and_grad(self, params, batch):
        time.sleep(0.002)
        return 1.0, {"a": params["a"] * np.float32(batch.y.mean())}
"""


@pytest.mark.long
def test_lost_and_repeated_messages_do_not_change_the_bits_on_either_transport(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(path for path in sys.path if path))
    (tmp_path / "wide.py").write_text(WIDE)
    job = Job.from_dict(
        {
            "task": {"use": "wide.py:Wide"},
            "data": {"source": "builtin:linear", "batch_size": 32},
            "train": {"steps": 100},
        }
    )
    calm = train(job, workers=1, base=tmp_path, run=tmp_path / "calm")
    asked: list[int] = []

    def disturb(update: Update) -> None:
        if update.points:
            kind = (LOSE, REPEAT, REPEAT)[len(asked) % 3]
            asked.append(kind)
            os.kill(proxies[0].process.pid, kind)

    with proxied(4) as proxies:
        found = train(job, workers=2, base=tmp_path, run=tmp_path / "run", progress=disturb)
    assert asked
    assert found.theta_sha256 == calm.theta_sha256
    logs = {path.name: path.read_text() for path in (tmp_path / "run" / "logs").glob("*.log")}
    assert "message" in logs["proxy.log"]
    assert not any("Traceback" in log for log in logs.values()), logs
    assert "failed" not in logs["server.log"]
