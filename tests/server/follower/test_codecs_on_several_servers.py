"""Compressed gradients decode the same on several servers as on one."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.server.partition.decoder import Decoder
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import chunk_elements
from paramserver.wire.tensors.layout import GRID, Layout
from paramserver.wire.tensors.partitions import partition_layouts
from paramserver.worker.exchange.compression import Encoder
from tests.support.server.several_servers import train

WIRES: list[dict[str, Any]] = [
    {"push": "bf16", "pull": "bf16"},
    {"push": "int8"},
    {"push": "int4", "pull": "int4"},
]


class Mean:
    """A single parameter."""

    def init(self, rng: np.random.Generator, batch: Any) -> dict[str, Any]:  # noqa: ARG002
        return {"m": np.zeros(1, np.float32)}

    def loss_and_grad(self, params: dict[str, Any], batch: Any) -> tuple[float, dict[str, Any]]:
        error = params["m"] - batch.x.mean(dtype=np.float32)
        return float(error[0] ** 2), {"m": 2 * error}


def make_job(wire: dict[str, Any], **sections: Any) -> Job:
    return Job.from_dict(
        {
            "task": {"use": "mlp", "options": {"hidden": [6], "activation": "tanh"}},
            "data": {"source": "tests.support.workloads.models:points", "shards": 4, "batch_size": 8},
            "train": {"steps": 9},
            "wire": wire,
            **sections,
        }
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("wire", WIRES, ids=lambda wire: wire["push"])
@pytest.mark.parametrize("partitions", [2, 3, 5])
def test_each_partition_decodes_its_part_as_a_single_server_would(wire: dict[str, Any], partitions: int) -> None:
    """Partitions begin within blocks, tensors and matrix rows. Most of them are longer than a chunk."""
    shapes = [("a", (7,)), ("m", (300, 700)), ("b", (GRID + 5,)), ("n", (3, 5, 7)), ("z", ())]
    layout = Layout(shapes, "float32")
    job = make_job(wire, server={"servers": partitions})
    chunk = chunk_elements(job, 4 * GRID)
    alone, several = (
        Encoder(make_job(wire), BUILT_IN, layout, [chunk]),
        Encoder(job, BUILT_IN, layout, [chunk] * partitions),
    )
    decoders = [Decoder(job, BUILT_IN, part) for part in partition_layouts(layout, job)]
    rng = np.random.default_rng(0)
    for step in range(4):
        gradient = rng.normal(size=layout.size).astype(np.float32)
        expected, found = gradient.copy(), gradient.copy()
        alone.encode(expected, (0, 1), step, in_place=True)
        pieces = several.encode(found, (0, 1), step, in_place=True)
        assert found.tobytes() == expected.tobytes()
        read = []
        for own, decoder, part in zip(pieces, decoders, partition_layouts(layout, job), strict=True):
            chunks = []
            for offset, piece in own:
                values, finite = decoder.read(memoryview(piece.tobytes()), offset, step, chunk)
                assert finite
                chunks.append(values)
            assert sum(piece.nbytes for _, piece in own) == decoder.nbytes(step)
            read.append(np.concatenate(decoder.assemble(chunks, 0, step))[decoder.leading_elements :][: part.size])
        assert np.concatenate(read).tobytes() == expected.tobytes()


@pytest.mark.long
@pytest.mark.parametrize("wire", WIRES, ids=lambda wire: wire["push"])
def test_a_server_with_an_empty_partition_is_still_told_of_gradients(
    monkeypatch: pytest.MonkeyPatch, wire: dict[str, Any]
) -> None:
    use = f"{__name__}:Mean"
    job = make_job(wire, task={"use": use}, train={"steps": 5})
    assert train(monkeypatch, job, 3) == train(monkeypatch, job, 1)
