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


def test_a_model_that_was_saved_with_former_names_still_predicts(tmp_path: Any) -> None:
    rows = {"town": ["Graz", "Linz"] * 8, "y": [0, 1] * 8}
    result = ps.train("logistic_regression", rows, label="y")
    result.save(tmp_path)
    file = tmp_path / "data.json"
    file.write_bytes(file.read_bytes().replace(b'"stats"', b'"census"').replace(b'"categories"', b'"texts"'))
    assert ps.load(tmp_path).predict(rows).tolist() == rows["y"]
    with pytest.warns(FutureWarning, match="gradient_counts"):
        assert result.contributions == result.gradient_counts
