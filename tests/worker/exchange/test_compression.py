"""Error feedback, compared with the recursions of the papers, computed value by value."""

from __future__ import annotations

import asyncio
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import method_loader
from paramserver.server.partition.decoder import Decoder
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ModelError, TensorError
from paramserver.wire.job.methods import resolve
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.layout import Layout
from paramserver.wire.transport.framing import Message, decode_worker_message, whole
from paramserver.worker.exchange.buffers import Buffer
from paramserver.worker.exchange.chunks import Chunk
from paramserver.worker.exchange.compression import Encoder
from paramserver.worker.exchange.server import Server
from tests.support.workloads.compressors import SIGN, TOP_K

Array = np.ndarray[Any, Any]

#: More than one chunk and more than one block.
CHUNK = 1 << 16
LAYOUT = Layout([("w", (300, 250)), ("b", (500,))], "float32")


def encoder_of(asked: Job, layout: Layout, sizes: list[int]) -> Encoder:
    return Encoder(asked, resolve(asked, method_loader(Access.unrestricted())), layout, sizes)


def decoder_of(asked: Job, layout: Layout) -> Decoder:
    return Decoder(asked, resolve(asked, method_loader(Access.unrestricted())), layout)


def job(**wire: Any) -> Job:
    return Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "wire": wire})


def gradients(count: int, layout: Layout = LAYOUT) -> list[Array]:
    rng = np.random.default_rng(2)
    return [rng.normal(size=layout.size).astype(np.float32) for _ in range(count)]


def received(asked: Job, chunks: list[Chunk], step: int, layout: Layout = LAYOUT, size: int = CHUNK) -> Array:
    """Return the values that a server decodes from the chunks."""
    decoder, decoded, next_offset = decoder_of(asked, layout), [], 0
    assert sum(chunk.nbytes for _, chunk in chunks) == decoder.nbytes(step)
    for offset, chunk in chunks:
        assert offset == next_offset
        values, finite = decoder.read(memoryview(chunk.tobytes()), offset, step, size)
        assert finite
        decoded.append(values)
        next_offset += values.size
    assert next_offset == decoder.size(step)
    return np.concatenate(decoder.assemble(decoded, 0, step))


ALL = [
    {"push": "bf16"},
    {"push": "bf16", "pull": "bf16"},
    {"push": "int8"},
    {"push": TOP_K, "exact_every": 4},
    {"push": SIGN, "exact_every": 3},
]


@pytest.mark.exhaustive
@pytest.mark.parametrize("wire", ALL, ids=str)
def test_shared_memory_holds_the_values_that_the_server_would_decode(wire: dict[str, Any]) -> None:
    asked = job(**wire)
    sender, sharer = encoder_of(asked, LAYOUT, [CHUNK]), encoder_of(asked, LAYOUT, [CHUNK])
    for step, gradient in enumerate(gradients(7)):
        slot = gradient.copy()
        sharer.encode(slot, (3, 1), step, in_place=True)
        found = received(asked, sender.encode(gradient.copy(), (3, 1), step)[0], step)
        np.testing.assert_array_equal(found, slot)
        assert not np.array_equal(found, gradient)


@pytest.mark.parametrize("wire", ALL, ids=str)
def test_lazily_encoded_chunks_are_the_same(wire: dict[str, Any]) -> None:
    at_once, one_by_one = encoder_of(job(**wire), LAYOUT, [CHUNK]), encoder_of(job(**wire), LAYOUT, [CHUNK])
    for step, gradient in enumerate(gradients(5)):
        [expected] = at_once.encode(gradient.copy(), (3, 1), step)
        [coming] = one_by_one.encode_lazily(gradient.copy(), (3, 1), step)
        assert len(coming) == len(expected)
        for (start, chunk), (offset, same) in zip(coming, expected, strict=True):
            assert start == offset
            np.testing.assert_array_equal(chunk, same)


@pytest.mark.parametrize("wire", [{"push": "bf16"}, {"push": SIGN, "exact_every": 1}], ids=str)
def test_only_the_last_chunk_asks_for_work(wire: dict[str, Any]) -> None:
    sent: list[list[tuple[int, bool]]] = []

    class Recording:
        async def send_all(self, messages: list[Message]) -> None:
            pushes = [decode_worker_message(whole(message))[0].push for message in messages]
            sent.append([(push.offset, push.pull) for push in pushes])

    [chunks] = encoder_of(job(**wire), LAYOUT, [CHUNK]).encode_lazily(gradients(1)[0], (0, 1), 0)
    stream: Any = Recording()
    server = Server(stream, on_message=stream.send_all)
    server.hold(LAYOUT, np.empty(LAYOUT.size, LAYOUT.dtype), None)
    asyncio.run(server.push(pb.TrainRequest(), chunks, True, Buffer(0, LAYOUT, is_shared=False)))
    first, last = (0, False), (CHUNK, True)
    # Lazy chunks share a buffer, so each is sent before the next one is encoded.
    assert sent == ([[first, last]] if isinstance(chunks, list) else [[first], [last]])


def test_chunks_for_one_server_without_shared_memory_reuse_one_buffer() -> None:
    [coming] = encoder_of(job(push="bf16"), LAYOUT, [CHUNK]).encode_lazily(gradients(1)[0], (0, 1), 0)
    first, second = (chunk for _, chunk in coming)
    assert np.shares_memory(first, second)


def test_an_encoding_error_is_raised_before_any_server_gets_its_part() -> None:
    asked = Job.from_dict(job(push="bf16").model_dump() | {"server": {"servers": 2}})
    gradient = gradients(1)[0]
    gradient[75_003] = np.nan
    with pytest.raises(ModelError, match="holds nan"):
        encoder_of(asked, LAYOUT, [CHUNK, CHUNK]).encode_lazily(gradient, (2, 1), 9)


@pytest.mark.exhaustive
@pytest.mark.parametrize("wire", [w for w in ALL if "exact_every" in w], ids=str)
def test_the_pushes_of_a_window_add_up_to_its_gradients(wire: dict[str, Any]) -> None:
    asked = job(**wire)
    encoder, every = encoder_of(asked, LAYOUT, [CHUNK]), wire["exact_every"]
    for window in range(2):
        total = np.zeros(LAYOUT.size)
        taken = gradients(every)
        for number, gradient in enumerate(taken):
            step = window * every + number
            total += received(asked, encoder.encode(gradient.copy(), (0, 1), step)[0], step)
        np.testing.assert_allclose(total, np.sum(taken, axis=0, dtype=np.float64), atol=1e-4)
        assert not encoder._residuals


def largest_of(values: Array) -> Array:
    return np.where(np.abs(values) >= np.sort(np.abs(values))[-values.size // 100], values, 0)


def signs_of(values: Array) -> Array:
    return np.sign(values) * np.float32(np.abs(values).mean(dtype=float))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("push", "compressed"), [(TOP_K, largest_of), (SIGN, signs_of)], ids=["top-k", SIGN])
def test_the_residual_is_added_to_the_next_gradient(push: str, compressed: Any) -> None:
    asked = job(push=push, exact_every=4)
    encoder, error = encoder_of(asked, LAYOUT, [CHUNK]), np.zeros(LAYOUT.size, np.float32)
    for step, gradient in enumerate(gradients(11)):
        error += gradient
        found = received(asked, encoder.encode(gradient.copy(), (0, 1), step)[0], step)
        np.testing.assert_array_equal(found, error if step % 4 == 3 else compressed(error))
        error -= found


def test_a_shard_that_was_taken_over_starts_without_a_residual() -> None:
    asked = job(push=TOP_K, exact_every=4)
    first, *others = gradients(4)
    encoder = encoder_of(asked, LAYOUT, [CHUNK])
    for step in (0, 1):
        encoder.encode(first.copy(), (0, 1), step)
    # Another worker computed step 2, or this worker was rolled back to the start of the window.
    for step in (3, 0, 4):
        found = received(asked, encoder.encode(others[0].copy(), (0, 1), step)[0], step)
        expected = received(asked, encoder_of(asked, LAYOUT, [CHUNK]).encode(others[0].copy(), (0, 1), step)[0], step)
        np.testing.assert_array_equal(found, expected)


def test_in_sync_the_residuals_of_shards_that_moved_away_are_freed() -> None:
    encoder = encoder_of(job(push=SIGN, exact_every=4), LAYOUT, [CHUNK])
    for shard, step in ((0, 0), (1, 0), (1, 1), (1, 2), (1, 3), (1, 4)):
        encoder.encode(gradients(1)[0], (shard, 1), step)
    assert set(encoder._residuals) == {1}


@pytest.mark.parametrize("wire", ALL, ids=str)
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_a_non_finite_value_is_refused_with_its_tensor(wire: dict[str, Any], value: float) -> None:
    gradient = gradients(1)[0]
    encoder = encoder_of(job(**wire), LAYOUT, [CHUNK])
    gradient[75_003] = value
    with pytest.raises(ModelError, match=rf"shard 2, step 9: gradient 'b' holds {value}; 1 of 500 values"):
        encoder.encode(gradient, (2, 1), 9)


def test_a_value_outside_the_range_of_a_codec_is_refused_with_its_position() -> None:
    gradient = gradients(1)[0]
    gradient[75_003] = 3.4e38
    with pytest.raises(
        ModelError, match=r"shard 2, step 9: the gradient's sum .* is 3.4e\+38 at element 3 of 'b', which exceeds"
    ):
        encoder_of(job(push="bf16"), LAYOUT, [CHUNK]).encode(gradient, (2, 1), 9)


def test_an_overflowing_residual_is_refused() -> None:
    gradient = np.full(LAYOUT.size, 3e38, np.float32)
    encoder = encoder_of(job(push=TOP_K), LAYOUT, [CHUNK])

    def push_three() -> None:
        for step in (8, 9, 10):
            encoder.encode(gradient.copy(), (2, 1), step)

    with pytest.raises(ModelError, match=r"the gradient's sum .* at element \d+ of '.', which exceeds"):
        push_three()


@pytest.mark.long
@settings(max_examples=60)
@given(st.sampled_from(ALL), st.integers(0, 6), st.data())
def test_the_decoder_raises_only_its_documented_error_for_any_bytes(
    wire: dict[str, Any], step: int, drawn: Any
) -> None:
    layout = Layout([("w", (30, 20)), ("b", (9,))], "float32")
    decoder = decoder_of(job(**wire), layout)
    length = drawn.draw(st.sampled_from([decoder.nbytes(step), decoder.nbytes(step) - 4, 0, 1, 5000]))
    payload = np.random.default_rng(drawn.draw(st.integers(0, 99))).bytes(length)
    offset = drawn.draw(st.sampled_from([0, 1, layout.size, 2**63]))
    try:
        values, finite = decoder.read(memoryview(payload), offset, step, CHUNK)
        if finite and offset == 0 and values.size == decoder.size(step):
            whole = decoder.assemble([values], 0, step)
            assert np.isfinite(np.concatenate(whole)).all()
    except TensorError:
        pass
