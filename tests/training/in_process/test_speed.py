"""A few measurements are enough to forecast the step time for any number of workers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from paramserver.training.in_process.speed import SPEED_UP, Network, Speed, Traffic, between, busiest_share, fixed_part


@pytest.mark.parametrize(
    ("shards", "workers", "cores", "share"),
    [
        (4, 1, 2, 1),
        (4, 2, 2, 1 / 2),
        # One worker has two shards.
        (4, 3, 4, 2 / 4),
        # Three workers share two cores for the time of 1.5 gradients. Then the worker with two shards runs alone.
        (4, 3, 2, 2.5 / 4),
        (4, 4, 2, 1 / 2),
        (8, 3, 8, 3 / 8),
    ],
)
def test_the_worker_with_most_shards_finishes_last_and_cores_are_shared(
    shards: int, workers: int, cores: int, share: float
) -> None:
    assert busiest_share(shards, workers, cores) == pytest.approx(share)


def test_more_workers_than_cores_never_make_a_step_faster() -> None:
    speed = Speed(alone_s=1.0, shards=4, cores=2)
    assert speed.step_s(2) == pytest.approx(0.5 / SPEED_UP, abs=0.01)
    assert min(speed.step_s(workers) for workers in (3, 4, 8)) >= speed.step_s(2)


def test_measured_steps_are_forecast_as_they_were_measured() -> None:
    measured = {1: 1.1, 2: 0.7, 4: 0.9}
    speed = Speed(alone_s=1.0, shards=4, cores=2).with_measured(measured)
    assert {workers: speed.step_s(workers) for workers in measured} == pytest.approx(measured)


def test_a_larger_batch_takes_more_computation_and_the_same_exchange() -> None:
    speed = Speed(alone_s=1.0, shards=4, cores=2).with_measured({1: 1.5, 2: 0.1})
    larger = speed.with_gradients(2.0)
    assert larger.step_s(1) == pytest.approx(2.5)
    # Two workers were faster than two cores should allow, so no time is left for the exchange.
    assert larger.step_s(2) == pytest.approx(0.2)


def test_forecasts_interpolate_linearly_and_never_fall_beyond_the_measured_range() -> None:
    assert between({1: 1.0, 2: 2.0, 6: 4.0}, 4) == 3.0
    assert between({1: 1.0, 2: 2.0}, 5) == 5.0
    assert between({1: 2.0, 2: 1.0}, 5) == 1.0
    assert between({2: 7.0}, 1) == between({2: 7.0}, 3) == 7.0


#: A model that any of these numbers of servers can divide evenly. Its size is the unit of bytes.
MODEL = Traffic(parameters=24 * 65_536, pull_bytes=1, push_bytes=1)


@pytest.mark.parametrize("machines", [1, 2, 3, 4, 8])
@pytest.mark.parametrize("shards_each", [1, 2, 8])
def test_bytes_depend_on_machines_and_not_on_shards(machines: int, shards_each: int) -> None:
    if machines > 1:
        ring_all_reduce = 2 * (machines - 1) / machines
        found = MODEL.sequential_bytes(machines * shards_each, machines, servers=machines)
        assert found == pytest.approx(ring_all_reduce)
    assert MODEL.sequential_bytes(machines * shards_each, machines) == 2 * (machines - 1)


def test_shards_that_do_not_form_a_subtree_need_several_sums() -> None:
    # Three machines send 0-1 and 2; 3 and 4-5; 6-7. Any of them may be the one with the server.
    assert MODEL.sequential_bytes(8, 3) == pytest.approx(2 + 5 * 2 / 3)


def test_modes_with_single_gradients_share_only_the_pull() -> None:
    single = replace(MODEL, sums=False)
    assert single.sequential_bytes(8, 4, processes=2) == 3 + 6
    assert single.sequential_bytes(8, 4, processes=2, servers=4) == pytest.approx(3 / 4 * (1 + 2))
    # Without rounds, pulls travel beside the pushes, and each serves as many gradients as there are processes.
    free = replace(single, waits=False, push_bytes=0.25)
    assert [free.sequential_bytes(8, 4, processes) for processes in (1, 2)] == [6, 3]


def test_a_small_model_gains_nothing_from_more_servers() -> None:
    small = replace(MODEL, parameters=1000)
    assert small.sequential_bytes(4, 4, servers=4) == small.sequential_bytes(4, 4)


def test_a_step_on_a_network_costs_computation_latency_and_transfer() -> None:
    speed = Speed(0.8, 8, 2, {1: 0.0}, traffic=MODEL, network=Network(bandwidth=10, latency_s=0.01))
    assert speed.step_s(1) == pytest.approx(0.8)
    assert speed.step_s(4) == pytest.approx(0.2 + 2 * 0.01 + 6 / 10)
    both = replace(speed, processes=2, server_per_machine=True)
    assert both.step_s(4) == pytest.approx(0.1 / SPEED_UP + 4 * 0.01 + 1.5 / 10)


def test_smaller_shards_repeat_only_what_does_not_depend_on_the_batch() -> None:
    fixed_s = fixed_part({0.5: 0.7, 1.0: 1.0, 2.0: 1.6})
    assert fixed_s == pytest.approx(0.4)
    assert Speed(1.0, shards=2, cores=8, fixed_s=fixed_s).with_shards(4).alone_s == pytest.approx(0.6 + 2 * 0.4)
    assert fixed_part({1.0: 1.0}) == 0
    assert fixed_part({0.5: 1.0, 1.0: 0.9}) == 0.9
