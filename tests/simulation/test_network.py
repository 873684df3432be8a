"""The simulated network does only what a real one can."""

from __future__ import annotations

from types import SimpleNamespace

from tests.simulation.network import Channel


def test_a_second_close_leaves_no_hole_in_a_stream() -> None:
    due, arrived = [], []
    network = SimpleNamespace(
        clock=SimpleNamespace(now=0.0, at=lambda _when, _process, arrive: due.append(arrive)),
        # The first close loses both messages, and the second would lose none.
        rng=SimpleNamespace(random=iter([0.0, 0.99]).__next__),
        parted=lambda *_: False,
        latency=lambda: 1.0,
        unreliable=False,
    )
    target = SimpleNamespace(process=None, arrive=arrived.append)
    channel = Channel(network, SimpleNamespace(io_time=0.0), target, lambda *_: False, may_overtake=False)
    channel.send("reply")
    channel.send("status")
    for arrive in due:
        channel.lose_tail()
        arrive()
    assert arrived == []
