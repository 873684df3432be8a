"""An oversized message is reported before it can break the connection."""

from __future__ import annotations

import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, RequestError
from paramserver.wire.statistics.message_size import check_size, check_statistics
from paramserver.wire.transport.data_channel import MAX_BYTES


def categories(nbytes: int) -> list[str]:
    return [f"{number:02}" + "x" * (nbytes // 100 - 2) for number in range(100)]


@pytest.mark.parametrize("kind", [pb.ShardStats, pb.DatasetStats])
def test_statistics_that_are_too_large_name_the_largest_part(kind: type[pb.ShardStats] | type[pb.DatasetStats]) -> None:
    found = kind(columns=["title", "body", "x"], label="y")
    found.categories.add(column=0, values=categories(7 << 20))
    check_statistics(found, 0)
    found.categories.add(column=1, values=categories(12 << 20))
    with pytest.raises(DataError) as caught:
        check_statistics(found, 0)
    assert str(caught.value) == (
        "the categories of column 'body' take 12 MiB; 16 MiB are allowed for all statistics of the data: leave "
        "the column out: ignore = ['body']"
    )


def test_means_and_class_names_count_towards_the_size_limit() -> None:
    with pytest.raises(DataError, match=r"means and deviations of the features take 22.9 MiB; .* use fewer features"):
        check_statistics(pb.ShardStats(counts=[1.0] * 1_000_000), 16_000_000)
    with pytest.raises(DataError, match="the class names of the label 'y' take 17 MiB"):
        check_statistics(pb.DatasetStats(names=categories(17 << 20), label="y"), 0)


def test_an_oversized_worker_message_is_named_in_the_error() -> None:
    message = pb.TrainRequest(scores=pb.Scores())
    check_size(message, MAX_BYTES)
    with pytest.raises(RequestError, match=r"message 'scores' takes 32 MiB; 16 MiB are allowed: .* too many metrics"):
        check_size(message, 2 * MAX_BYTES)
