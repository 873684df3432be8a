"""The `[wire]` table: the options that each codec accepts and refuses."""

from __future__ import annotations

from typing import Any

import pytest

from paramserver.wire.errors import JobError
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.codecs import chunk_elements


def job(wire: dict[str, Any], **tables: Any) -> Job:
    return Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "wire": wire, **tables})


@pytest.mark.parametrize(
    ("wire", "tables", "said"),
    [
        ({"push": "bf16"}, {"train": {"dtype": "float64"}}, "wire.push = 'bf16' needs train.dtype = 'float32', found"),
        ({"pull": "bf16"}, {"train": {"dtype": "float64"}}, "wire.pull = 'bf16' needs train.dtype = 'float32', found"),
        ({"push": "fp16"}, {}, "'wire.push' is 'fp16', which is not built in: use 'bf16'"),
        ({"pull": "int2"}, {}, "'wire.pull' is 'int2'"),
        ({"pull": "int4"}, {"optimizer": {"name": "ftrl", "l1": 0.1}}, "could not set parameters to exactly 0"),
        ({"push": "int8", "exact_every": 5}, {}, "only for your own compressor"),
        ({"push": "int8", "error_feedback": True}, {}, "error_feedback is only for your own compressor"),
        ({"push": "a.py:A", "error_feedback": False, "exact_every": 5}, {}, "found error_feedback = false"),
        ({"push": "a.py:A", "error_feedback": False}, {"server": {"servers": 2}}, "needs whole gradients"),
        ({"push": "topk"}, {}, "copy examples/methods/top_k.py to your folder and set wire.push = 'top_k.py:TopK'"),
    ],
)
def test_invalid_codec_options_are_refused(wire: dict[str, Any], tables: dict[str, Any], said: str) -> None:
    with pytest.raises(JobError) as caught:
        job(wire, **tables)
    assert said in str(caught.value)


def test_the_last_step_of_a_window_is_exact() -> None:
    wire = job({"push": "sign.py:Sign", "exact_every": 3}).wire
    assert [step for step in range(8) if wire.flushes_residual(step)] == [2, 5]


@pytest.mark.parametrize(
    ("push", "pull", "elements"),
    [("full", "full", 256), ("bf16", "full", 256), ("full", "bf16", 256), ("int8", "bf16", 256), ("bf16", "bf16", 512)],
)
def test_a_chunk_holds_twice_the_values_if_push_and_pull_use_16_bits(push: str, pull: str, elements: int) -> None:
    assert chunk_elements(job({"push": push, "pull": pull}), 1024) == elements
