"""Training with embedding tables, compared with one process that keeps its rows in a dict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.models.embeddings import declared_tables
from paramserver.models.loading.access import Access
from paramserver.server.controller.controller import Controller
from paramserver.server.controller.export import removed_rows
from paramserver.server.controller.statistics.data_statistics import CollectedStats
from paramserver.server.partition.worker_session import Session
from paramserver.snapshots.snapshot import Snapshot, parse
from paramserver.training.in_process.client import LocalStream
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import load_nothing
from paramserver.wire.job.schema import Job
from paramserver.wire.tensors.embeddings import Table, initial_rows
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, decode_worker_message, whole
from paramserver.worker.compute import GradientComputation
from paramserver.worker.exchange.chunks import block_slices
from tests.support.server.in_process import Training, at_once
from tests.support.server.single_process import refusals
from tests.support.storage.tables import current_contents
from tests.support.workloads import sparse_tasks
from tests.support.workloads.table_job import SHARDS, make_job


def of_task(use: str, job: Job) -> Job:
    """Return the job with a task of the library."""
    return Job.from_dict(job.model_dump() | {"task": {"use": use}})


def tables(training: Training) -> dict[str, dict[int, list[float]]]:
    assert training.controller.store.tables is not None
    found = {}
    for name, contents in current_contents(training.controller.store.tables).items():
        keys, rows, _ = contents.as_rows()
        found[name] = dict(zip(keys.tolist(), rows.tolist(), strict=True))
    return found


def prepared(job: Job) -> GradientComputation:
    computation = GradientComputation(job, access=Access.unrestricted())
    stats = CollectedStats()
    for shard in range(SHARDS):
        stats.hold(*computation.shard_stats(shard))
    computation.data.prepare(*stats.combine(needs_moments=False))
    return computation


def reference_ftrl(job: Job) -> tuple[float, dict[int, float]]:
    """FTRL logistic regression after McMahan et al. 2013, algorithm 1, on the mean gradient of a round."""
    computation = prepared(job)
    alpha, l1 = job.optimizer.learning_rate, job.optimizer.l1
    # This z gives the model's first intercept.
    first = float(computation.initial(0)["b"][0])
    z: dict[Any, float] = {"b": -first / alpha - np.sign(first) * l1}
    n: dict[Any, float] = {"b": 0.0}

    def weight(key: Any) -> float:
        if abs(z.get(key, 0.0)) <= l1:
            return 0.0
        return -(z[key] - np.sign(z[key]) * l1) / ((1.0 + n[key] ** 0.5) / alpha)

    for step in range(12):
        gradient: dict[Any, float] = {}
        batches = [computation.batch(shard, step) for shard in range(SHARDS)]
        samples = sum(batch.n for batch in batches)
        for batch in batches:
            for i in range(batch.n):
                own = slice(batch.x.indptr[i], batch.x.indptr[i + 1])
                features = [*zip(batch.x.indices[own].tolist(), batch.x.data[own].tolist(), strict=True), ("b", 1.0)]
                score = sum(weight(key) * value for key, value in features)
                error = 1 / (1 + np.exp(-score)) - batch.y[i]
                for key, value in features:
                    gradient[key] = gradient.get(key, 0.0) + error * value / samples
        before = {key: weight(key) for key in gradient}
        for key, g in gradient.items():
            sigma = ((n.get(key, 0.0) + g * g) ** 0.5 - n.get(key, 0.0) ** 0.5) / alpha
            z[key] = z.get(key, 0.0) + g - sigma * before[key]
            n[key] = n.get(key, 0.0) + g * g
    return weight("b"), {key: weight(key) for key in z if key != "b"}


CLICKS = {
    "source": str(Path(__file__).parents[3] / "examples" / "clicks.csv"),
    "label": "clicked",
    "hash": ["city", "device", "hour"],
}


@pytest.mark.parametrize(
    "job",
    [
        make_job(),
        of_task("sparse_logistic_regression", make_job(data=CLICKS, optimizer={"l1": 0.03})),
    ],
    ids=["a custom model", "hashed text"],
)
def test_a_training_equals_one_process_with_a_dict_of_weights(job: Job) -> None:
    training = Training(job, access=Access.unrestricted()).finish(at_once, at_once)
    bias, weights = reference_ftrl(job)
    found = tables(training)["w"]
    assert training.theta["b"][0] == pytest.approx(bias, rel=1e-10)
    assert set(found) == set(weights)
    for key, weight in weights.items():
        assert found[key][0] == pytest.approx(weight, rel=1e-10, abs=1e-14)
    zeros = sum(weight == 0 for weight in weights.values())
    assert 0 < zeros < len(weights)
    assert [row == [0.0] for row in found.values()].count(True) == zeros


def test_a_gradient_is_clipped_as_in_the_same_model_without_a_table() -> None:
    sections: dict[str, Any] = {"optimizer": {"name": "sgd", "l1": 0.0, "clip_norm": 0.05}}
    found = Training(make_job(**sections), access=Access.unrestricted()).finish(at_once)
    dense = (
        Training(of_task("logistic_regression", make_job(**sections)), access=Access.unrestricted())
        .finish(at_once)
        .theta
    )
    free = Training(
        make_job(**sections | {"optimizer": {"name": "sgd", "l1": 0.0}}), access=Access.unrestricted()
    ).finish(at_once)
    assert found.theta["b"] == pytest.approx(dense["b"], rel=1e-10)
    assert found.theta["b"] != pytest.approx(free.theta["b"], rel=1e-3)
    for key, row in tables(found)["w"].items():
        assert row[0] == pytest.approx(dense["w"][key], rel=1e-10)


def test_in_async_the_total_of_a_round_is_clipped_and_a_push_moves_only_its_own_rows() -> None:
    job = make_job(train={"mode": "async"}, optimizer={"name": "sgd", "l1": 0.0, "clip_norm": 0.05})
    computation = prepared(job)
    theta: dict[Any, float] = {"b": float(computation.initial(0)["b"][0])}
    examples, clip_factors = {}, []
    for step in range(12):
        base, total = dict(theta), Counter[Any]()
        for shard in range(SHARDS):
            batch = computation.batch(shard, step)
            pushed = Counter[Any]()
            for i in range(batch.n):
                own = slice(batch.x.indptr[i], batch.x.indptr[i + 1])
                features = [*zip(batch.x.indices[own].tolist(), batch.x.data[own].tolist(), strict=True), ("b", 1.0)]
                error = 1 / (1 + np.exp(-sum(theta.get(key, 0.0) * value for key, value in features))) - batch.y[i]
                for key, value in features:
                    pushed[key] += error * value
            total.update(pushed)
            examples[shard] = batch.n
            samples = SHARDS * np.mean([*examples.values()])
            clip_factors.append(min(1, 0.05 * samples / np.linalg.norm([*total.values()])))
            # The last push of a round moves all rows of the round.
            for key in total if shard == SHARDS - 1 else pushed:
                theta[key] = base.get(key, 0.0) - job.optimizer.learning_rate * clip_factors[-1] * total[key] / samples
    assert min(clip_factors) < 0.5
    training = Training(job, access=Access.unrestricted()).finish(at_once)
    found = {"b": training.theta["b"][0], **{key: row[0] for key, row in tables(training)["w"].items()}}
    assert found == pytest.approx(theta, rel=1e-10)


@pytest.mark.long
def test_recovery_from_any_snapshot_gives_the_same_bits() -> None:
    # A round uses few rows, so the others are evicted by age.
    server, data = {"table_max_rows": 40}, {"batch_size": 2}
    job = make_job("TwoTables", data=data, optimizer={"name": "adam", "l1": 0.0}, server=server)
    whole = Training(job, access=Access.unrestricted())
    snapshots: list[Snapshot] = []

    def look(training: Training) -> None:
        engine = training.controller.engine
        if engine.phase == "train" and engine.version in (0, 4, 11) and engine.version >= 4 * len(snapshots) - 1:
            snapshots.append(training.controller.snapshot())

    whole.on_message = look
    whole.finish(at_once, at_once)
    expected = tables(whole)
    assert max(len(rows) for rows in expected.values()) <= 40
    assert len(snapshots) >= 3
    for snapshot in (snapshots[0], snapshots[-1]):
        again = Training(
            parse(memoryview(bytearray(b"".join(snapshot.pieces(snapshot.theta_sha256))))), Access.unrestricted()
        )
        again.finish(at_once, at_once, at_once)
        assert tables(again) == expected
        assert removed_rows(again.controller) == removed_rows(whole.controller) > 0
        assert again.theta["b"].tobytes() == whole.theta["b"].tobytes()


def test_many_keys_are_split_into_several_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = Training(make_job(), access=Access.unrestricted()).finish(at_once)
    # With 8 rows in a chunk, there are more rows than may be requested at once.
    monkeypatch.setattr("paramserver.worker.exchange.server.MAX_PENDING_ROW_BYTES", 100)
    monkeypatch.setattr("paramserver.worker.exchange.server.block_slices", lambda count, _size: block_slices(count, 8))
    found = Training(make_job(), access=Access.unrestricted())
    asked: list[str] = []
    found.on_message = lambda _: asked.append("")
    found.finish(at_once)
    assert len(asked) > SHARDS * 16
    assert tables(found) == tables(expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_duplicate_messages_change_nothing(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every message about rows, and every answer, arrives twice."""
    job = make_job("TwoTables", train={"mode": mode})
    expected = Training(job, access=Access.unrestricted()).finish(at_once)
    send_all, receive = LocalStream.send_all, LocalStream.receive
    again: list[Any] = []
    repeated = set()

    async def send_twice(pipe: LocalStream, messages: Any) -> None:
        for message in messages:
            await send_all(pipe, [message])
            if (kind := decode_worker_message(whole(message))[0].WhichOneof("kind")) in ("pull_rows", "push_rows"):
                repeated.add(kind)
                await send_all(pipe, [message])

    async def receive_twice(pipe: LocalStream) -> Any:
        if again:
            return again.pop()
        received = await receive(pipe)
        assert received is not None
        copy = pb.TrainResponse()
        copy.CopyFrom(received[0])
        if (
            received[0].WhichOneof("kind") == "work"
            and received[0].work.assignments[0].kind == pb.Assignment.KIND_GRADIENT
        ):
            again.append((copy, received[1]))
        return received

    monkeypatch.setattr(LocalStream, "send_all", send_twice)
    monkeypatch.setattr(LocalStream, "receive", receive_twice)
    found = Training(job, access=Access.unrestricted()).finish(at_once)
    assert repeated == {"pull_rows", "push_rows"}
    assert tables(found) == tables(expected)
    assert not refusals(found)


def test_a_model_cannot_change_the_rows_that_it_gets(monkeypatch: pytest.MonkeyPatch) -> None:
    are_writable = set()
    compute = sparse_tasks.LogisticRows.loss_and_grad

    def note(model: Any, params: Any, batch: Any) -> Any:
        are_writable.add(params["w"].flags.writeable)
        return compute(model, params, batch)

    monkeypatch.setattr(sparse_tasks.LogisticRows, "loss_and_grad", note)
    Training(make_job(), access=Access.unrestricted()).finish(at_once)
    assert are_writable == {False}


@pytest.mark.parametrize(("mode", "key"), [("sync", "backup_workers"), ("ssp", "staleness")])
def test_a_worker_continues_if_its_step_is_recalled_while_it_pulls_rows(mode: str, key: str) -> None:
    """The policy changes between a worker's request and the answer."""
    training = Training(make_job(train={"mode": mode}), access=Access.unrestricted())
    changes = ({key: value} for value in (1, 0, 1, 0))
    asked = 0

    def change(_: Training) -> None:
        nonlocal asked
        asked += 1
        if asked > 40 and asked % 7 == 0 and (policy := next(changes, None)) is not None:
            training.controller.change_settings(policy)

    training.on_message = change
    training.finish(at_once, at_once)
    assert training.controller.engine.phase == "done"
    assert next(changes, None) is None
    assert "invalid" not in refusals(training)


def test_a_task_whose_tables_differ_from_those_of_the_job_is_reported() -> None:
    training = Training(make_job(), access=Access.unrestricted())

    training.on_message = lambda t: (
        setattr(t.controller.store.tables, "tables", {"w": Table(2)}) if t.controller.store is not None else None
    )
    training.finish(at_once)
    assert training.controller.engine.phase == "failed"
    assert "the job has the tables" in training.controller.engine.reason


class Handwritten:
    """A run in its first round, with one worker whose messages the test chooses."""

    def __init__(self, **initial: Any) -> None:
        self.session = Session(pb.Join(protocol=PROTOCOL, worker="w"))
        self._heard: list[bytes] = []
        job = make_job(data={"shards": 1}, train={"steps": 2, "reduce": "sum"}, optimizer={"name": "sgd", "l1": 0.0})
        self.controller = Controller(
            Snapshot("job", job), {"w": self.session}, clock=lambda: 0.0, term=0, load=load_nothing
        )
        self.controller.welcome(self.session)
        self.say(pull=pb.PullWork())
        self.say(shard_stats=pb.ShardStats(shard=0, term=self.term, rows=9, features=1))
        self.say(pull=pb.PullWork())
        fields = {"tensors": [pb.Tensor(name="b", shape=[1])], "tables": [pb.Table(name="w", dim=2, scale=0.5)]}
        self.say(0.0, initial=pb.Initial(shard=0, term=self.term, **(fields | initial)))
        self.say(pull=pb.PullWork())

    @property
    def term(self) -> int:
        return self.controller.engine.shards[0].term

    @property
    def rejected(self) -> dict[str, int]:
        return dict(self.controller.engine.workers["w"].rejected)

    def say(self, *values: float, keys: Any = (), **kind: Any) -> None:
        payload = np.array(keys, "<i8").tobytes() + np.array(values, "<f8").tobytes()
        self.controller.on_message(self.session, pb.TrainRequest(**kind), memoryview(payload))
        while self.session._outbox:
            self._heard += self.session._outbox.popleft()

    def answers(self) -> list[tuple[pb.TrainResponse, memoryview]]:
        return [decode_server_message(data) for data in self._heard]

    def ask(self, keys: Any, table: int = 0, **name: int) -> None:
        fields = {"shard": 0, "term": self.term, "step": 0, "table": table, "number": 8} | name
        self.say(keys=keys, pull_rows=pb.PullRows(**fields))

    def begin(self, keys: Any, *values: float, **fields: int) -> None:
        fields = {"shard": 0, "term": self.term, "count": len(keys)} | fields
        self.say(*values, keys=keys, initial=pb.Initial(**fields))

    def push(self, rows: int = 0, **name: int) -> None:
        fields = {"shard": 0, "term": self.term, "step": 0, "samples": 1, "loss": 0.5, "rows": rows} | name
        self.say(0.0, push=pb.Push(**fields))

    def push_rows(self, keys: Any, *values: float, **name: int) -> None:
        fields = {"shard": 0, "term": self.term, "step": 0, "table": 0, "count": len(keys)} | name
        self.say(*values, keys=keys, push_rows=pb.PushRows(**fields))


def test_rows_are_returned_as_requested_and_updated_by_the_push() -> None:
    hand = Handwritten()
    keys = np.array([-3, 8])
    hand.ask(keys)
    message, payload = hand.answers()[-1]
    first = initial_rows(0, "w", Table(2, 0.5), keys, np.dtype(np.float64))
    assert message.rows.number == 8
    assert payload == first.tobytes()
    hand.push_rows(keys, 1, 2, 3, 4)
    hand.push(rows=2)
    assert hand.controller.engine.version == 1
    assert hand.controller.store.tables is not None
    (contents,) = current_contents(hand.controller.store.tables).values()
    np.testing.assert_allclose(contents.as_rows()[1], first - 0.5 * np.array([[1, 2], [3, 4]]))
    assert hand.rejected == {}


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (lambda h: h.ask([1], table=1), "table 1 does not exist"),
        (lambda h: h.ask([2, 1]), "key 1 follows 2"),
        (lambda h: h.ask([]), "cannot hold 0 keys"),
        (lambda h: (h.push_rows([1], 1, np.nan), h.push(rows=1)), "holds nan"),
        (lambda h: h.push(rows=1), "0 rows of tables came, the push names 1"),
        (lambda h: (h.push_rows([1], 1, 2), h.push()), "1 rows of tables came, the push names 0"),
    ],
)
def test_invalid_row_messages_are_refused_with_the_reason(bad: Callable[[Handwritten], Any], reason: str) -> None:
    hand = Handwritten()
    bad(hand)
    refusals = [message.refusal for message, _ in hand.answers() if message.HasField("refusal")]
    assert [refusal.code for refusal in refusals] == [pb.Refusal.CODE_INVALID]
    assert reason in refusals[0].reason
    assert hand.rejected == {"not_finite" if "nan" in reason else "malformed": 1}
    # The step is assigned again and then counts, without any of the invalid rows.
    hand.say(pull=pb.PullWork())
    hand.push()
    assert hand.controller.engine.version == 1
    assert hand.controller.store.tables is not None
    assert hand.controller.store.tables.counts == {"w": 0}


def test_rows_for_unassigned_work_are_ignored() -> None:
    hand = Handwritten()
    for name in ({"term": 99}, {"step": 1}, {"shard": 7}):
        hand.ask([1], **name)
        assert hand.answers()[-1][0].refusal.reason
        hand.push_rows([1], 1, 2, **name)
    hand.push()
    assert hand.controller.engine.version == 1
    assert hand.controller.store.tables is not None
    assert hand.controller.store.tables.counts == {"w": 0}


@pytest.mark.parametrize(
    ("initial", "reason"),
    [
        ({"tables": [pb.Table(name="b", dim=1)]}, "both named 'b'"),
        ({"tables": [pb.Table(name="w", dim=0)]}, "dim = 0"),
        ({"tables": [pb.Table(name="w", dim=1, scale=float("inf"))]}, "scale = inf"),
    ],
)
def test_invalid_tables_end_the_job_with_the_reason(initial: dict[str, Any], reason: str) -> None:
    hand = Handwritten(**initial)
    assert hand.controller.engine.phase == "failed"
    assert reason in hand.controller.engine.reason


def test_training_begins_once_all_initial_rows_have_arrived() -> None:
    hand = Handwritten(rows=3)
    hand.begin([-3, 8], 1, 2, 3, 4)
    # The second one is a duplicate.
    hand.begin([-3, 8], 9, 9, 9, 9)
    assert hand.controller.store is None
    hand.begin([9], 5, 6, offset=2)
    assert hand.controller.engine.phase == "train"
    assert hand.controller.store.tables is not None
    (contents,) = current_contents(hand.controller.store.tables).values()
    assert [part.tolist() for part in contents.as_rows()[:2]] == [[-3, 8, 9], [[1, 2], [3, 4], [5, 6]]]
    unknown = np.array([7])
    assert (
        hand.controller.store.tables.rows_of(0, unknown) == initial_rows(0, "w", Table(2, 0.5), unknown, np.float64)
    ).all()


def test_a_worker_that_takes_over_sends_all_initial_rows_again() -> None:
    hand = Handwritten(rows=2)
    hand.begin([1], 1, 1)
    fields = {"tensors": [pb.Tensor(name="b", shape=[1])], "tables": [pb.Table(name="w", dim=2, scale=0.5)]}
    hand.say(0.0, initial=pb.Initial(shard=0, term=hand.term, rows=2, **fields))
    hand.begin([1], 2, 2)
    assert hand.controller.store is None
    hand.begin([5], 3, 3, offset=1)
    assert hand.controller.store.tables is not None
    assert hand.controller.store.tables.rows_of(0, np.array([1, 5])).tolist() == [[2, 2], [3, 3]]


@pytest.mark.parametrize(
    ("fields", "values", "reason"),
    [
        ({}, (1,), "24 bytes came for 2 rows of table 0, not 48"),
        ({"offset": 5}, (1, 2, 3, 4), "came with offset 5, 0 is expected"),
        ({"table": 1}, (1, 2, 3, 4), "table 1 does not exist"),
        ({}, (1, 2, np.inf, 4), "holds inf in column 0 of the row of key 8"),
    ],
)
def test_invalid_initial_rows_end_the_job_with_the_reason(fields: dict[str, int], values: Any, reason: str) -> None:
    hand = Handwritten(rows=2)
    hand.begin([-3, 8], *values, **fields)
    assert hand.controller.engine.phase == "failed"
    assert reason in hand.controller.engine.reason


def test_initial_rows_are_refused_in_a_job_without_tables() -> None:
    hand = Handwritten(tables=[], rows=1)
    hand.begin([1], 1, 1)
    assert "but the job has no tables" in hand.controller.engine.reason


def test_a_limit_cannot_be_set_if_the_model_has_computed_the_first_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    init = sparse_tasks.TwoTables.init

    def with_first_rows(model: Any, rng: np.random.Generator, batch: Any) -> dict[str, np.ndarray]:
        name, table = next(iter(declared_tables(model).items()))
        return {**init(model, rng, batch), name: np.ones((3, table.dim))}

    monkeypatch.setattr(sparse_tasks.TwoTables, "init", with_first_rows)
    snapshot = Training(make_job("TwoTables"), access=Access.unrestricted()).finish(at_once).controller.snapshot()
    restored = Training(snapshot, access=Access.unrestricted()).controller
    with pytest.raises(JobError, match="the model initialises an embedding itself"):
        restored.change_settings({"table_max_rows": 2})
