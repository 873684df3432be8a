"""Former names of keys give the same training, and say what replaces them."""

from typing import Any

import pytest

import paramserver as ps


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ({"quorum": 5}, {"backup_workers": 2}, "set backup_workers = 2"),
        ({"clip_contribution": 0.3}, {"clip_shard_norm": 0.3}, "set clip_shard_norm = 0.3"),
    ],
)
def test_a_former_name_still_works(old: Any, new: Any, said: str, caplog: pytest.LogCaptureFixture) -> None:
    before, now = (ps.train("linear_regression", "builtin:linear", shards=7, workers=0, **each) for each in (old, new))
    assert (before.job, before.theta_sha256) == (now.job, now.theta_sha256)
    assert said in caplog.text
    with pytest.raises(ps.JobError, match="both are set"):
        ps.train("linear_regression", "builtin:linear", shards=7, **old, **new)
