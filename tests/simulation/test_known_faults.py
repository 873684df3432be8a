"""Faults that seeds have found. Each test arranges its situation step by step, so it does not depend on the drawing."""

from __future__ import annotations

import asyncio
import errno
import gc
import itertools
import json
import math
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any

import grpc
import pytest

from paramserver.server.storage.wal_reader import acknowledged, segments
from paramserver.snapshots.snapshot import parse
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.framing import decode_server_message
from paramserver.worker.exchange.server import Server
from paramserver.worker.exchange.stream import Stream
from tests.simulation.disk import Place
from tests.simulation.focuses import Focus
from tests.simulation.host import STATE, Host
from tests.simulation.loop import Process
from tests.simulation.network import WORK_TAG, Context, Network
from tests.simulation.oracle import Policy, Violation
from tests.simulation.scenario import Fault, Life, Scenario, as_program, draw_job
from tests.simulation.user import User
from tests.simulation.world import World

pytestmark = pytest.mark.ci

STEPS = 4
PLAIN = Focus(
    modes=("async",), shards=(1,), steps=(STEPS,), snapshot_every_s=(1000.0,), asks=0.0, validates=0.0, has_rows=0.0
)


def new_world(servers: int, durability: str = "snapshot", workers: int = 1, **changes: Any) -> World:
    """Return a world with two users and no faults. With `workers=0`, the only worker comes after two seconds."""
    jobs = [draw_job(Random(0), PLAIN, 0, number, durability, servers) for number in (1, 2)]
    scenario = Scenario(
        lives=tuple(Life(job, None, math.inf, resumes=False, may_repeat=True) for job in jobs),
        workers=workers,
        faults=(),
        latency_s=0.001,
        compute_s=0.1,
        disk_s=0.001,
        chunk_bytes=1 << 20,
        unreliable=False,
        keeps_names=True,
        partitions=servers,
        thread_s=0.001,
        is_large=False,
    )
    return World(0, print, PLAIN, replace(scenario, **changes))


async def until(condition: Callable[[], Any]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def restart(host: Host, power: bool = False) -> None:
    host.kill(power)
    host.start_in(0.1)


async def stop_after(world: World, user: User, updates: int) -> None:
    await user.submit()
    await until(lambda: world.faults.progress["update"] >= updates)
    await user.stop()
    assert await user.watch() == "stopped"


async def fail_after(world: World, user: User, updates: int) -> None:
    await user.submit()
    await until(lambda: world.faults.progress["update"] >= updates)
    world.workers.alive[0].fails = True
    assert await user.watch() == "failed"


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("change", ["resume before the first θ", "start the next job", "resume an earlier job"])
def test_a_power_cut_at_any_write_of_a_change_of_job_loses_nothing(change: str, victim: int) -> None:
    has_theta = change != "resume before the first θ"
    cuts = []

    async def story(world: World) -> None:
        first, second = world.users
        host = world.hosts[victim]
        await stop_after(world, first, 2 if has_theta else 0)
        if change == "resume an earlier job":
            await second.live()
        host.trap = len(cuts), lambda: cuts.append(restart(host, power=True))
        user = second if change == "start the next job" else first
        await (user.submit() if user is second else user.resume(None))
        host.trap = None
        assert await user.watch() == "done"

    for runs in itertools.count(1):
        new_world(2, workers=int(has_theta)).run(story)
        if len(cuts) < runs:
            break
    assert len(cuts) > 5


@pytest.mark.parametrize("victim", [0, 1])
@pytest.mark.parametrize("change", ["resume", "start the next job", "resume an earlier job"])
def test_a_disk_that_fails_for_good_at_any_write_of_a_change_of_job_loses_nothing(change: str, victim: int) -> None:
    failures = []

    async def story(world: World) -> None:
        first, second = world.users
        host = world.hosts[victim]
        operations = itertools.count(-len(failures))

        # The server cannot undo its last write either, as on a file system that has become read-only.
        def error_of(_operation: str) -> int:
            number = next(operations)
            if number == 0:
                failures.append(world.clock.now)
                world.clock.at(world.clock.now + 0.5, None, lambda: restart(world.hosts[1 - victim]))
                world.clock.at(world.clock.now + 1.5, None, repair)
            return errno.EIO * (number >= 0)

        def repair() -> None:
            restart(host)
            host.disk_fault = None

        await stop_after(world, first, 2)
        if change == "resume an earlier job":
            await second.live()
        host.disk_fault = error_of
        user = second if change == "start the next job" else first
        await (user.submit() if user is second else user.resume(None))
        host.disk_fault = None
        await asyncio.sleep(2.0)
        assert await user.watch() == "done"

    for runs in itertools.count(1):
        new_world(2).run(story)
        if len(failures) < runs:
            break
    assert len(failures) > 5


def fail_after_renames(host: Host, renames: int) -> None:
    """Let every operation fail after this many renames.

    A job's start renames the list of jobs, then the record `newest-*`, then its snapshot.
    """
    operations: list[str] = []

    def error_of(operation: str) -> int:
        operations.append(operation)
        return errno.EIO * (operations[:-1].count("rename") >= renames)

    host.disk_fault = error_of


def test_no_job_takes_the_place_of_a_refused_one_that_the_coordinator_may_restart_with() -> None:
    async def story(world: World) -> None:
        (user, other), first = world.users, world.hosts[0]
        await stop_after(world, user, 2)
        await other.live()
        fail_after_renames(first, 3)
        user.oracle.continuing()
        with pytest.raises(grpc.RpcError, match=r"snapshot in .*Input/output error"):
            await user.call("Resume", pb.ResumeRequest(job=pb.SubmitRequest(job_id=user.job_id)))
        with pytest.raises(grpc.RpcError, match="Input/output error"):
            await other.call("Submit", pb.SubmitRequest(job_id="job 3", job_json=other.life.job.to_json()))
        restart(first)
        first.disk_fault = None
        assert await user.watch() == "done"

    new_world(2).run(story)


def test_an_earlier_job_keeps_its_length_if_only_the_list_of_jobs_was_written_for_its_extension() -> None:
    async def story(world: World) -> None:
        (user, other), host = world.users, world.hosts[0]
        await user.live()
        await other.live()
        before = world.coordinator.job_list.get(user.job_id)
        fail_after_renames(host, 1)
        longer = json.loads(user.life.job.to_json())
        longer["train"]["steps"] += 1
        request = pb.SubmitRequest(job_id=user.job_id, job_json=json.dumps(longer))
        with pytest.raises(grpc.RpcError, match="Input/output error"):
            await user.call("Resume", pb.ResumeRequest(job=request))
        restart(host)
        host.disk_fault = None
        await until(lambda: world.coordinator)
        assert world.coordinator.job_list.get(user.job_id).job_json == before.job_json

    new_world(1).run(story)


def test_a_follower_does_not_call_a_version_saved_that_the_coordinator_never_wrote() -> None:
    async def story(world: World) -> None:
        (user, _), (first, follower) = world.users, world.hosts
        await user.submit()
        await until(lambda: world.faults.progress["update"] == 2)
        world.workers.alive[0].process.stop()
        await asyncio.sleep(0.5)
        before = follower.snapshots()
        # The coordinator dies while it writes its part, after the follower has saved the other one.
        first.stall = 0, lambda: 1.0
        world.client.start(user.checkpoint())
        await until(lambda: follower.snapshots() != before)
        await asyncio.sleep(0.5)
        first.kill(power=False)
        assert "has reached version 2, but the updates after version 0 are not saved" in await follower.jobs.close()
        first.start()

    new_world(2).run(story)


@pytest.mark.parametrize("servers", [1, 2])
def test_a_result_that_was_recovered_from_the_log_outlasts_the_next_job(servers: int) -> None:
    async def story(world: World) -> None:
        (user, other), first = world.users, world.hosts[0]
        await user.submit()
        await until(lambda: world.faults.progress["update"] == STEPS - 1)
        # The log can still be written, but not the last snapshot.
        first.disk_fault = lambda operation: errno.EIO * (operation == "rename")
        assert await user.watch() == "done"
        first.disk_fault = None
        restart(first)
        await other.live()
        assert user.oracle.promised_version == STEPS

    # A program ends with its last update. Other jobs score their result first, which leads to another snapshot.
    jobs = [as_program(job, True, Random(0), PLAIN) for job in new_world(servers, "log").scenario.jobs]
    new_world(servers, lives=tuple(Life(job, None, math.inf, False, True) for job in jobs)).run(story)


@pytest.mark.parametrize("servers", [1, 2])
def test_the_logged_updates_of_a_failed_job_outlast_the_next_job(servers: int) -> None:
    async def story(world: World) -> None:
        user, other = world.users
        await fail_after(world, user, 2)
        # The first attempt to read the log fails.
        errors = [errno.EIO]
        world.hosts[0].disk_fault = lambda _operation: errors.pop() if errors else 0
        await other.live()
        assert user.oracle.promised_version == 2
        assert await user.resume(None)
        assert await user.watch() == "done"

    new_world(servers, "log").run(story)


def test_a_job_that_failed_while_its_log_could_not_be_written_is_resumed() -> None:
    async def story(world: World) -> None:
        user, host = world.users[0], world.hosts[0]
        host.disk_fault = lambda _operation: errno.ENOSPC * (world.faults.progress["update"] == 2)
        await fail_after(world, user, 2)
        host.disk_fault = None
        assert await user.resume(None)
        assert await user.watch() == "done"

    new_world(1, "log").run(story)


def test_a_failed_job_that_is_resumed_and_then_stopped_in_the_queue_counts_as_stopped() -> None:
    async def story(world: World) -> None:
        user, other = world.users
        await fail_after(world, user, 2)
        world.workers.alive[0].process.stop()
        await other.submit()
        await user.resume(None)
        assert world.coordinator.job_list.is_waiting(user.job_id)
        await user.stop()
        assert await user.watch() == "stopped"

    new_world(1, "log", compute_s=1.0).run(story)


def test_a_change_is_not_confirmed_if_the_job_fails_before_it_is_saved() -> None:
    async def story(world: World) -> None:
        user = world.users[0]
        await user.submit()
        await until(lambda: world.faults.progress["update"])
        # The first snapshot is still being written.
        world.workers.alive[0].fails = True
        with pytest.raises(grpc.RpcError, match="the job has failed before this was saved"):
            await user.call("Set", pb.SetRequest(changes_json='{"staleness": 9}'))

    new_world(1, disk_s=0.2).run(story)


@pytest.mark.parametrize("end", ["done", "stopped", "failed"])
def test_a_change_is_refused_if_the_job_ends_while_the_change_waits_in_the_inbox(end: str) -> None:
    async def story(world: World) -> None:
        user = world.users[0]
        await user.submit()
        await until(lambda: world.faults.progress["update"] == STEPS - 1)
        controller = world.coordinator.controller
        # This is how a snapshot delays all events while it copies a large θ.
        copying = world.hosts[0].process.start(asyncio.sleep(3))
        world.hosts[0].process.run(lambda: controller.inbox.pause_during(copying))
        world.workers.alive[0].fails = end == "failed"
        stopping = asyncio.create_task(user.stop() if end == "stopped" else asyncio.sleep(0))
        await asyncio.sleep(2)
        assert not controller.engine.ended
        # The second request repeats the first, as after a lost answer.
        request = pb.SetRequest(changes_json='{"staleness": 9}')
        for answer in await asyncio.gather(*(user.call("Set", request) for _ in range(2)), return_exceptions=True):
            assert "no job is running" in str(answer)
        await stopping
        assert await user.watch() == end

    # A job file's last push does not end its job, which first scores the result.
    (world_of_programs(1, ranks=1, mode="sync") if end == "done" else new_world(1)).run(story)


def test_a_snapshot_that_only_a_follower_has_does_not_close_a_gap_in_its_log() -> None:
    async def story(world: World) -> None:
        user, (first, follower), progress = world.users[0], world.hosts, world.faults.progress
        await user.submit()
        await until(lambda: user.oracle.promised_version == 1)
        # The follower cannot log version 2. It writes snapshots afterwards, but the coordinator does not.
        first.disk_fault = lambda operation: errno.EIO * (operation == "rename")
        follower.disk_fault = lambda _operation: errno.ENOSPC
        await until(lambda: progress["update"] == 2)
        await asyncio.sleep(0.5)
        follower.disk_fault = None
        await asyncio.sleep(5.0)
        assert user.oracle.promised_version == 1
        # If its log claimed more, the follower could refuse to start.
        directory, claimed = follower.jobs.directory, []
        follower.process.run(lambda: claimed.append(acknowledged(segments(directory.path, directory.snapshots.tag))))
        assert claimed == [1]
        first.disk_fault = None
        assert await user.watch() == "done"
        await until(lambda: user.oracle.promised_version == STEPS)

    new_world(2, "log").run(story)


def test_a_saved_result_can_be_read_before_a_follower_reports_that_its_log_has_recovered() -> None:
    async def story(world: World) -> None:
        user, follower, progress = world.users[0], world.hosts[1], world.faults.progress
        await user.submit()
        await until(lambda: progress["update"] == STEPS)
        # The follower cannot log the last update, but then saves the result.
        errors = [errno.ENOSPC]
        follower.disk_fault = lambda _operation: errors.pop() if errors else 0
        await until(lambda: world.coordinator.directory.snapshots.has_snapshot(STEPS))
        follower.process.stop()
        world.clock.at(world.clock.now + 1.0, None, follower.process.resume)
        assert await user.watch() == "done"
        assert world.coordinator.controller.wal.error
        assert (await user.call("Pull", pb.PullRequest(job_id=user.job_id)))[0].version == STEPS

    job = as_program(new_world(2, "log").scenario.jobs[0], True, Random(0), PLAIN)
    new_world(2, latency_s=0.01, lives=(Life(job, None, math.inf, False, True),)).run(story)


def test_the_best_theta_survives_if_only_a_follower_has_saved_a_better_one() -> None:
    async def story(world: World) -> None:
        user, (first, follower) = world.users[0], world.hosts

        def best_version() -> int:
            return world.coordinator.controller.engine.validation.state.best_version

        await user.submit()
        await until(best_version)
        world.workers.alive[0].process.stop()
        await user.checkpoint()
        saved_best = best_version()
        world.workers.alive[0].process.resume()
        first.disk_fault = lambda operation: errno.EIO * (operation == "rename")
        # A snapshot has the last two best versions.
        await until(lambda: best_version() > saved_best)
        next_best = best_version()
        await until(lambda: best_version() > next_best)
        world.workers.alive[0].process.stop()
        await user.checkpoint()
        restart(first)
        first.disk_fault = None
        await until(lambda: world.leads == 2)
        assert best_version() == saved_best
        assert follower.jobs.runner.store.best.version == saved_best

    job = draw_job(Random(0), replace(PLAIN, steps=(12,), validates=1.0), 0, 1, "log", 2)
    new_world(2, lives=(Life(job, None, math.inf, False, True),)).run(story)


def test_a_wait_for_the_log_ends_although_failing_snapshots_keep_adding_segments() -> None:
    async def story(world: World) -> None:
        await world.users[0].submit()
        await until(lambda: world.faults.progress["update"])
        world.workers.alive[0].process.stop()
        wal, server = world.coordinator.controller.wal, world.hosts[0].process

        async def wait() -> None:
            wal.on_progress = wal.snapshot_begun
            wal.snapshot_begun()
            async with asyncio.timeout(1.0):
                await wal.until_written()
            wal.on_progress = lambda: None

        await until(server.start(wait()).done)

    new_world(1, "log").run(story)


def test_a_job_without_parameters_is_resumed_with_its_settings_while_the_next_job_starts() -> None:
    async def story(world: World) -> None:
        user, other = world.users
        await user.submit()
        await user.set_policy()
        await other.submit()
        # The next job waits while a client reads this one.
        world.coordinator.readers.reserve_result()
        await user.stop()
        assert world.coordinator.controller.job_id == user.job_id
        assert await user.resume(None)
        assert await user.watch() == "done"

    new_world(1, workers=0).run(story)


def test_a_program_that_was_stopped_in_the_queue_does_not_continue_with_other_settings() -> None:
    async def story(world: World) -> None:
        other, user = world.users
        await other.submit()
        await user.submit()
        await user.stop()
        text = user.life.job.with_changes({"learning_rate": 0.5}).to_json()
        with pytest.raises(grpc.RpcError, match="differs from the saved one"):
            await user.call("Resume", pb.ResumeRequest(job=pb.SubmitRequest(job_id=user.job_id, job_json=text)))

    jobs = [as_program(job, True, Random(0), PLAIN) for job in new_world(1).scenario.jobs]
    new_world(1, lives=tuple(Life(job, None, math.inf, False, True) for job in jobs)).run(story)


def test_a_repeated_submission_does_not_restart_a_job_that_was_stopped_without_parameters() -> None:
    async def story(world: World) -> None:
        user, other = world.users
        await stop_after(world, user, 0)
        await other.live()
        await user.submit()
        assert await user.watch() == "stopped"

    new_world(1, workers=0).run(story)


def test_a_job_without_snapshots_fails_if_a_follower_dies_while_the_result_is_checked() -> None:
    async def story(world: World) -> None:
        user = world.users[0]
        await user.submit()
        controller = world.coordinator.controller
        await until(lambda: controller.engine.ended)
        assert controller.phase == "train"
        restart(world.hosts[1])
        assert await user.watch() == "failed"

    new_world(2, "none", latency_s=0.1).run(story)


def test_a_job_that_has_no_state_to_resume_from_stays_done() -> None:
    async def story(world: World) -> None:
        user, other = world.users
        await user.live()
        await other.live()
        request = pb.SubmitRequest(job_id=user.job_id, job_json=user.life.job.to_json())
        (reply,) = await user.call("Resume", pb.ResumeRequest(job=request))
        assert not reply.resumed
        (listed,) = await user.call("ListJobs", pb.ListJobsRequest())
        assert [job.state for job in listed.jobs] == [pb.JOB_STATE_DONE] * 2

    new_world(1, "none").run(story)


def test_a_client_is_told_to_read_again_if_a_follower_has_lost_its_copy_of_theta() -> None:
    async def story(world: World) -> None:
        user = world.users[0]
        await user.live()
        (commands,) = (each for each in world.network.connections if each.processes[0] is world.hosts[0].process)
        commands.to_server.stall(1.0)
        world.clock.at(world.clock.now + 0.5, None, commands.reset)
        assert not await user.export()
        await until(lambda: world.leads == 2)
        assert await user.export()

    new_world(2).run(story)


def test_a_run_that_ends_during_a_pull_keeps_its_verdict() -> None:
    async def story(world: World) -> None:
        await world.users[0].live()
        world.hosts[1].process.stop()
        world.client.start(world.users[0].export())
        await asyncio.sleep(1.0)
        world.broken.append("the verdict")

    with pytest.raises(AssertionError, match=r"^the verdict$"):
        new_world(2).run(story)
    # An unfinished generator would raise a warning here, which is an error in the tests.
    gc.collect()


@pytest.mark.parametrize("is_program", [False, True])
def test_work_that_arrives_again_late_does_not_bring_old_parameters_back(
    is_program: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server would not notice, and could assign the next step without sending θ."""
    send, on_work = Context.send, Server.on_work
    sent: list[bytes] = []
    stored_versions = []

    def send_and_repeat_the_first(context: Context, item: Any) -> None:
        send(context, item)
        if isinstance(item, bytes) and item[:1] == WORK_TAG and decode_server_message(item)[1].nbytes:
            sent.append(item)
            if len(sent) == 3:
                send(context, sent[0])

    def record(server: Server, work: pb.Work, payload: memoryview) -> None:
        on_work(server, work, payload)
        stored_versions.append(work.version)

    async def story(world: World) -> None:
        await world.users[0].submit()
        assert await world.users[0].watch() == "done"

    monkeypatch.setattr(Context, "send", send_and_repeat_the_first)
    monkeypatch.setattr(Server, "on_work", record)
    job = draw_job(Random(0), replace(PLAIN, modes=("sync",)), 0, 1, "snapshot", 1)
    life = Life(
        as_program(job, True, Random(0), PLAIN) if is_program else job, None, math.inf, resumes=False, may_repeat=True
    )
    new_world(1, lives=(life,)).run(story)
    assert len(sent) > 3
    assert stored_versions == sorted(stored_versions)


def test_work_from_before_the_first_theta_that_arrives_again_late_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    send = Context.send
    early: list[bytes] = []

    def repeat_after_the_layout(context: Context, item: Any) -> None:
        send(context, item)
        message = decode_server_message(item)[0] if isinstance(item, bytes) else pb.TrainResponse()
        if message.HasField("work") and not message.work.store_id:
            early.append(item)
        elif message.HasField("layout"):
            send(context, early[-1])

    monkeypatch.setattr(Context, "send", repeat_after_the_layout)
    new_world(1).run(lambda world: world.users[0].live())


@pytest.mark.parametrize("victim", [0, 1])
def test_servers_that_connect_again_while_any_thread_stalls_in_a_change_of_job_lose_nothing(victim: int) -> None:
    stalls = []

    async def story(world: World) -> None:
        (first, second), host = world.users, world.hosts[victim]

        def reset() -> None:
            for connection in [*world.network.connections]:
                if connection.processes[0] is world.hosts[0].process:
                    connection.reset()

        def stall() -> float:
            stalls.append(world.clock.now)
            world.clock.at(world.clock.now + 0.5, None, reset)
            return 3.0

        await first.submit()
        await second.submit()
        await until(lambda: world.faults.progress["update"] == STEPS)
        assert first.oracle.promised_version
        host.stall = len(stalls), stall
        await until(lambda: world.current_user is second)
        host.stall = None
        assert [await first.watch(), await second.watch()] == ["done"] * 2

    for runs in itertools.count(1):
        new_world(2, "log").run(story)
        if len(stalls) < runs:
            break
    assert len(stalls) > 2


def test_a_job_still_takes_snapshots_after_the_next_one_was_refused() -> None:
    async def story(world: World) -> None:
        (user, other), host = world.users, world.hosts[0]
        await stop_after(world, user, 2)
        host.disk_fault = lambda _operation: errno.ENOSPC
        with pytest.raises(grpc.RpcError, match="No space left"):
            await other.call("Submit", pb.SubmitRequest(job_id=other.job_id, job_json=other.life.job.to_json()))
        host.disk_fault = None
        await user.call("Snapshot", pb.SnapshotRequest(job_id=user.job_id))

    new_world(1).run(story)


def test_a_follower_that_started_without_its_snapshots_finds_them_when_they_are_put_back() -> None:
    async def story(world: World) -> None:
        user, follower = world.users[0], world.hosts[1]
        await user.submit()
        await until(lambda: world.faults.progress["update"] == 2)
        await user.checkpoint()
        while any(name.endswith(".safetensors") for _, name in follower.files()):
            world.faults.inject(Fault("update", 0, 0.0, "remove snapshot", 7, 1.0))
        # With its record of the newest snapshot, the follower would refuse to start.
        for place, inode in [*follower.files().items()]:
            if place[1].startswith("newest-"):
                follower.disk.change_by_hand("unlink", place, inode)
        await until(lambda: "no readable state" in world.coordinator.wait_reason)
        assert await user.watch() == "done"

    new_world(2).run(story)


@pytest.mark.parametrize("servers", [1, 2])
def test_a_snapshot_that_was_never_recorded_is_ignored_if_it_comes_back_late(servers: int) -> None:
    async def story(world: World) -> None:
        user, host = world.users[0], world.hosts[0]
        await user.submit()
        await until(lambda: world.faults.progress["update"] == 1)
        await user.checkpoint()
        await until(lambda: world.faults.progress["update"] == 2)
        before = host.files()
        world.client.start(user.checkpoint())
        await until(lambda: new_snapshots(host, before))
        [(place, inode)] = new_snapshots(host, before)
        restart(host)
        assert not any(name.startswith("newest-2-") for _, name in host.files())
        host.disk.change_by_hand("unlink", place, inode)
        await until(lambda: world.faults.progress["update"] == 3)
        restart(host)
        host.disk.change_by_hand("create", place, inode)
        assert await user.watch() == "done"
        # Both restarts began at version 1, so version 2 was made three times.
        assert world.faults.progress["update"] == STEPS + 2

    def new_snapshots(host: Host, before: Container[Place]) -> list[tuple[Place, int]]:
        files = host.files().items()
        return [(place, inode) for place, inode in files if place not in before and place[1].endswith(".safetensors")]

    new_world(servers, disk_s=0.005, compute_s=1.0).run(story)


@pytest.mark.parametrize("computations", range(4))
def test_the_log_has_begun_before_the_first_snapshot_with_theta_is_saved(computations: int) -> None:
    """Only the name of that segment keeps a restart from replaying what an earlier process has logged."""

    async def story(world: World) -> None:
        user, host = world.users[0], world.hosts[0]
        await user.submit()
        host.stall = computations, lambda: 2.0
        await until(host.snapshots)
        assert any(name.endswith(".log") for _, name in host.files())

    new_world(1, "log").run(story)


def test_rows_that_a_follower_sends_after_the_end_of_the_job_are_not_taken_for_a_wrong_theta(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send = Context.send
    held: list[tuple[Context, bytes]] = []

    def hold_rows(context: Context, item: Any) -> None:
        # The third step is the first that needs rows of both servers.
        if isinstance(item, bytes) and decode_server_message(item)[0].rows.version == 2:
            held.append((context, item))
        else:
            send(context, item)

    async def story(world: World) -> None:
        user = world.users[0]
        await user.submit()
        await until(lambda: len(held) == 2)
        await user.stop()
        await asyncio.sleep(0.5)
        for context, item in held:
            send(context, item)
        await asyncio.sleep(0.5)

    monkeypatch.setattr(Context, "send", hold_rows)
    job = draw_job(Random(0), replace(PLAIN, has_rows=1.0), 0, 1, "snapshot", 2)
    new_world(2, lives=(Life(job, None, math.inf, False, True),)).run(story)


def test_a_follower_deletes_no_snapshot_if_it_cannot_sync_its_commit() -> None:
    async def story(world: World) -> None:
        (user, other), follower = world.users, world.hosts[1]
        await stop_after(world, user, 2)
        before, failures = follower.snapshots(), []

        def error_of(operation: str) -> int:
            names = [name for _, name in follower.files() if name.endswith(".safetensors")]
            is_committed = len({name.split("-")[1] for name in names}) > 1
            if is_committed and operation == "sync":
                failures.append(operation)
                return errno.EIO
            return 0

        follower.disk_fault = error_of
        await other.submit()
        assert failures
        assert {*before} <= {inode for (folder, _), inode in follower.files().items() if folder == STATE}
        follower.disk_fault = None
        assert await other.watch() == "done"

    new_world(2).run(story)


def test_the_best_theta_is_requested_without_a_round_trip_for_each_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lost lease starts the download again, so on a link that often stalls, a long one would hardly ever end."""
    chunk_bytes, latency_s = 32, 0.001
    pull_best, pulls = Server.pull_best, list[tuple[float, float]]()

    async def timed(server: Server, assignment: pb.Assignment, out: Any) -> None:
        began = world.clock.now
        await pull_best(server, assignment, out)
        pulls.append((out.nbytes / chunk_bytes, (world.clock.now - began) / latency_s))

    monkeypatch.setattr(Server, "pull_best", timed)
    monkeypatch.setattr(Network, "latency", lambda _: latency_s)
    job = draw_job(Random(0), replace(PLAIN, steps=(12,), validates=1.0), 0, 1, "snapshot", 1)
    world = new_world(1, lives=(Life(job, None, math.inf, False, True),), chunk_bytes=chunk_bytes)
    world.run()
    [(chunks, latencies)] = pulls
    assert chunks > 4
    assert latencies < 4


def world_of_programs(servers: int, ranks: int, mode: str = "async") -> World:
    """Return a world whose users run programs. Only rank 0 connects, so a step in async takes `ranks` of its pushes."""
    focus = replace(PLAIN, shards=(ranks,), modes=(mode,))
    jobs = [draw_job(Random(0), focus, 0, number, "snapshot", servers) for number in (1, 2)]
    programs = [as_program(job, True, Random(0), focus) for job in jobs]
    world = new_world(servers, lives=tuple(Life(job, None, math.inf, False, True) for job in programs))
    start = world.workers.start
    world.workers.start = lambda user, site: None if site else start(user, site)  # type: ignore[method-assign]
    return world


@pytest.mark.parametrize("is_extended", [False, True])
def test_a_job_with_updates_but_no_finished_step_does_not_go_back_while_its_file_is_missing(is_extended: bool) -> None:
    async def run_and_stop(user: User, world: World) -> None:
        before = world.faults.progress["update"]
        await until(lambda: world.faults.progress["update"] > before)
        await user.stop()
        assert await user.watch() == "incomplete"

    async def story(world: World) -> None:
        host = world.hosts[0]
        archived = {}
        for turn in range(1 + is_extended):
            earlier = dict(archived)
            for user in world.users:
                await (user.resume(None) if turn else user.submit())
                await run_and_stop(user, world)
            archived = {place: inode for place, inode in host.files().items() if place[0].endswith("finished")}
        user = world.users[0]
        [(place, inode)] = [
            (place, inode)
            for place, inode in archived.items()
            if place not in earlier and parse(host.disk.content.files[inode]).job_id == user.job_id
        ]
        restart(host)
        host.disk.change_by_hand("unlink", place, inode)
        for older in earlier.items():
            if older[0] not in archived:
                host.disk.change_by_hand("create", *older)
        await until(lambda: world.coordinator is not None)
        request = pb.ResumeRequest(job=pb.SubmitRequest(job_id=user.job_id, job_json=user.life.job.to_json()))
        with suppress(grpc.RpcError):
            assert not (await user.call("Resume", request))[0].resumed
        host.disk.change_by_hand("create", place, inode)
        assert await user.export()

    world_of_programs(1, ranks=3).run(story)


@pytest.mark.parametrize("servers", [1, 2])
def test_a_job_that_fell_back_to_version_0_keeps_its_warning_while_another_job_runs(servers: int) -> None:
    async def story(world: World) -> None:
        (user, other), host = world.users, world.hosts[-1]
        await user.submit()
        assert await user.watch() == "done"
        # Keep the job at version 0 after the fallback.
        start = world.workers.start
        world.workers.start = lambda *_: None  # type: ignore[method-assign, assignment]
        for worker in [*world.workers.alive]:
            world.workers.kill(worker)
        restart(host)
        user.oracle.disk_corrupted(0)
        host.disk.flip(host.snapshots()[-1], Random(0))
        await asyncio.sleep(5)
        assert world.coordinator.controller.engine.version == 0
        await user.stop()
        await other.submit()
        await other.stop()
        world.workers.start = start  # type: ignore[method-assign]
        assert await user.resume(None)
        world.workers.start(user, 0)
        # The oracle requires the warning.
        assert await user.watch() == "done"

    world_of_programs(servers, ranks=1).run(story)


def test_a_fallback_is_not_reported_again_if_the_coordinator_restarts_before_the_next_snapshot() -> None:
    async def story(world: World) -> None:
        user, (coordinator, follower) = world.users[0], world.hosts

        async def continues_after_restart_of(host: Host) -> pb.Rollback:
            starts = user.oracle.starts
            restart(host)
            await until(lambda: user.oracle.starts > starts)
            await asyncio.sleep(3)
            return world.coordinator.controller.rollback

        await user.submit()
        await until(lambda: world.faults.progress["update"] >= 2)
        world.workers.start = lambda *_: None  # type: ignore[method-assign, assignment]
        world.workers.kill(world.workers.alive[0])
        await user.checkpoint()
        user.oracle.disk_corrupted(0)
        follower.disk.flip(follower.snapshots()[-1], Random(0))
        assert (await continues_after_restart_of(follower)).from_version == 2
        # This rank joins after the fallback, and is still in its first step at the restart.
        del world.workers.start
        world.workers.start(user, 0)
        rank = world.workers.alive[0]
        rank.slowdown = 100
        await until(lambda: rank.earlier_rollbacks < math.inf)
        rollback = await continues_after_restart_of(coordinator)
        rank.slowdown = 1
        # The rank checks that it hears of no rollback, and the oracle requires the fallback's warning.
        assert await user.watch() == "done"
        assert (rollback.from_version, rollback.to_version) == (0, 0)

    world_of_programs(2, ranks=1).run(story)


@pytest.mark.parametrize("servers", [2, 3])
def test_a_worker_that_asks_a_follower_for_the_theta_of_a_failed_run_joins_the_resumed_one(
    monkeypatch: pytest.MonkeyPatch, servers: int
) -> None:
    """The failed run has no snapshot, so the resumed job has no θ until the waiting worker's site has joined."""
    pull, held, resumed = Server.pull, set[Stream](), []

    async def pull_late(server: Server, version: int, in_step: bool) -> None:
        if Process.current is world.workers.started[0].process and not resumed:
            held.add(server.stream)
            await until(lambda: resumed)
        await pull(server, version, in_step)

    async def story(world: World) -> None:
        [user] = world.users
        await until(lambda: len(world.workers.alive) == 2)
        world.workers.started[1].fails = True
        await user.submit()
        world.hosts[0].disk_fault = lambda _: errno.EIO
        assert await user.watch() == "failed"
        assert len(held) == servers - 1
        await asyncio.sleep(0.5)
        world.hosts[0].disk_fault = None
        assert await user.resume(None)
        resumed.append(True)
        assert await user.watch() == "done"

    monkeypatch.setattr(Server, "pull", pull_late)
    job = draw_job(Random(0), replace(PLAIN, modes=("sync",)), 2, 1, "snapshot", servers)
    world = new_world(servers, workers=2, lives=(Life(job, None, math.inf, False, True),))
    world.run(story)


def test_a_late_answer_to_set_may_show_only_a_policy_from_the_time_of_its_request() -> None:
    oracle = new_world(1).users[0].oracle
    train = {number: oracle.job.train.model_copy(update={"staleness": number}) for number in range(10, 15)}
    for number in (10, 11):
        oracle.switched(oracle.switching(Policy.of(train[number]), number), number + 0.5)
    late = oracle.switching(Policy.of(train[12]), 12)
    for number in (13, 14):
        oracle.switched(oracle.switching(Policy.of(train[number]), number), number + 0.5)
    oracle.check_policy(train[13], late)
    for wrong in ((train[10], late), (train[13], None)):
        with pytest.raises(Violation, match="the policy is"):
            oracle.check_policy(*wrong)
