"""A worker that was written with only the .proto and docs/wire-format.md.

It imports neither our package nor numpy: bytes, batches and sums follow the specification step by step. Usage:
foreign_worker.py STUBS ADDRESS NAME TABLE, where STUBS holds the output of protoc for the .proto and TABLE is a csv
file with a header whose last column is the label. It does one job, and exits when its standard input ends.
"""

import csv
import json
import math
import queue
import sys
import threading
from array import array
from fractions import Fraction
from pathlib import Path

sys.path.insert(0, sys.argv[1])

import grpc

from paramserver.v1 import common_pb2 as common
from paramserver.v1 import training_pb2 as pb
from paramserver.v1 import training_pb2_grpc as rpc

MASK = 2**64 - 1

#: The keys of a job that this worker needs. Those with their defaults are not sent.
DEFAULTS = {
    "task": {"options": {}},
    "data": {"shards": 4, "batch_size": 256, "batch_of": "step", "standardize": False},
    "train": {"seed": 0, "dtype": "float32"},
}


def philox(key, block, stream=0):
    """Philox4x64-10: the four words of a block, which counts from 1."""
    c0, c1, c2, c3 = block, stream, 0, 0
    k0, k1 = key
    for _ in range(10):
        low, high = 0xD2E7470EE14C6C93 * c0, 0xCA5A826395121157 * c2
        c0, c1, c2, c3 = (high >> 64) ^ c1 ^ k0, high & MASK, (low >> 64) ^ c3 ^ k1, low & MASK
        k0, k1 = (k0 + 0x9E3779B97F4A7C15) & MASK, (k1 + 0xBB67AE8584CAA73B) & MASK
    return c0, c1, c2, c3


def draw(key, count, stream):
    return [word for block in range(1, -(-count // 4) + 1) for word in philox(key, block, stream)]


def permutation(key, count, stream=0):
    return sorted(range(count), key=draw(key, count, stream).__getitem__)


def epoch_rows(key, rows, features):
    windows = max(1, min(math.ceil(rows * (features + 4) / 2**23), rows // 512))
    blocks = 512 * windows
    words = draw(key, blocks, windows)
    stretches = [sorted(range(first, first + windows), key=words.__getitem__) for first in range(0, blocks, windows)]
    order = []
    for window, chosen in enumerate(zip(*stretches, strict=True)):
        inside = [row for block in chosen for row in range(block * rows // blocks, (block + 1) * rows // blocks)]
        order += [inside[place] for place in permutation(key, len(inside), window)]
    return order


def rows_of_shard(seed, total, shards, shard):
    length = -(-total // (1024 * shards))
    blocks = [range(first, min(first + length, total)) for first in range(0, total, length)]
    rows = [row for block in permutation((seed << 32, 2**64 - 1), len(blocks)) for row in blocks[block]]
    return sorted(rows[shard * total // shards : (shard + 1) * total // shards])


class Shard:
    """The rows of one shard."""

    def __init__(self, path, job, shard):
        with open(path, newline="", encoding="utf-8") as file:
            table = [[float(cell) for cell in row] for row in list(csv.reader(file))[1:]]
        shards = job["data"]["shards"]
        rows = [table[row] for row in rows_of_shard(job["train"]["seed"], len(table), shards, shard)]
        self.x, self.y = [row[:-1] for row in rows], [row[-1] for row in rows]
        self.features = len(self.x[0])
        self._seed, self._shard, self._shards = job["train"]["seed"], shard, shards
        self._batch, self._of_step = job["data"]["batch_size"], job["data"]["batch_of"] == "step"

    def moments(self):
        """Means, then sums of squared deviations."""
        columns = list(zip(*self.x, strict=True))
        means = [math.fsum(column) / len(column) for column in columns]
        return means + [math.fsum((v - m) ** 2 for v in column) for column, m in zip(columns, means, strict=True)]

    def standardize(self, rows, flat):
        """Replace every feature by (x − mean) / deviation."""
        mean, m2 = flat[: self.features], flat[self.features :]
        scale = [math.sqrt(v / rows) or 1.0 for v in m2]
        self.x = [[(v - m) / s for v, m, s in zip(row, mean, scale, strict=True)] for row in self.x]

    def batch(self, step, total):
        """The row numbers of the batch of a step; `total` counts the rows of all shards."""
        rows = len(self.y)
        per_epoch = -(-(total if self._of_step else rows) // self._batch) if self._batch else 1
        if per_epoch == 1:
            return list(range(rows))
        epoch, position = divmod(step, per_epoch)
        order = epoch_rows(((self._seed << 32) | self._shard, epoch), rows, self.features)
        if not self._of_step:
            return sorted(order[position * self._batch : (position + 1) * self._batch])
        start = min(self._used(position, per_epoch, total), rows - 1)
        return sorted(order[start : max(self._used(position + 1, per_epoch, total), start + 1)])

    def _used(self, position, per_epoch, total):
        """The number of rows of this shard in the steps before a position."""
        rows = len(self.y)
        if position in (0, per_epoch):
            return rows if position else 0
        together = position * self._batch
        if position == per_epoch - 1:
            together = math.ceil(((position - 1) * self._batch + total) / 2)
        share = Fraction(rows, total)
        if abs(rows - Fraction(total, self._shards)) < 1:
            share = Fraction(1, self._shards)
        return math.floor(together * share + Fraction(self._shard, self._shards))


class LinearRegression:
    """Mean squared error; the tensors are those of the built-in task of this name."""

    def tensors(self, features):
        return [("w", [features]), ("b", [1])]

    def initial(self, shard, rows):
        return [0.0] * shard.features + [sum(shard.y[i] for i in rows) / len(rows)]

    def summed(self, theta, shard, rows):
        """The sum over the rows of loss and gradient."""
        *w, b = theta
        loss, gradient = 0.0, [0.0] * len(theta)
        for i in rows:
            residual = sum(wi * xi for wi, xi in zip(w, shard.x[i], strict=True)) + b - shard.y[i]
            loss += residual**2
            for j, xj in enumerate([*shard.x[i], 1.0]):
                gradient[j] += 2 * residual * xj
        return loss, gradient


class Constant:
    """`size` parameters that all approach the mean label: small work in a vector of many chunks."""

    def __init__(self, size):
        self._size = size

    def tensors(self, features):  # noqa: ARG002
        return [("left", [2, self._size // 4]), ("right", [self._size - self._size // 4 * 2])]

    def initial(self, shard, rows):  # noqa: ARG002
        return [0.0] * self._size

    def summed(self, theta, shard, rows):
        labels = [shard.y[i] for i in rows]
        n, total = len(labels), sum(labels)
        return sum((theta[0] - y) ** 2 / 2 for y in labels), [n * value - total for value in theta]


class Worker:
    """One stream, one job."""

    def __init__(self, address, name, path, certificates):
        self._name, self._path = name, path
        self._out = queue.SimpleQueue()
        options = [("grpc.ssl_target_name_override", "paramserver")]
        channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*certificates), options)
        self._stub = rpc.TrainingServiceStub(channel)
        self._over = threading.Event()
        self._shards, self._moments, self._theta = {}, None, array("d")

    def run(self):
        self._send(join=pb.Join(protocol=25, worker=self._name, host="elsewhere"))
        for message in self._stub.Train(iter(self._out.get, None)):
            kind = message.WhichOneof("kind")
            getattr(self, f"on_{kind}")(getattr(message, kind), message.payload)
        self._over.set()

    def _send(self, payload=b"", **kind):
        self._out.put(pb.TrainRequest(payload=payload, **kind))

    def on_welcome(self, welcome, _payload):
        assert welcome.protocol == 25
        self._chunk_bytes = welcome.chunk_bytes
        print("joined", flush=True)

    def on_job(self, started, _payload):
        found = json.loads(started.job_json)
        self._job_file = {section: defaults | found.get(section, {}) for section, defaults in DEFAULTS.items()}
        self._type = {"float32": "f", "float64": "d"}[self._job_file["train"]["dtype"]]
        use, options = self._job_file["task"]["use"], self._job_file["task"]["options"]
        self._task = Constant(**options) if use == "constant" else LinearRegression(**options)
        threading.Thread(target=self._heartbeats, args=(started.heartbeat_s,), daemon=True).start()
        self._send(pull=pb.PullWork(job_id=started.job_id))

    def _heartbeats(self, every_s):
        while not self._over.wait(every_s / 2):
            self._send(heartbeat=pb.Heartbeat())

    def on_stats(self, stats, payload):
        self._rows = stats.rows
        if payload:
            self._moments = (stats.rows, from_bytes("d", payload))
            for shard in self._shards.values():
                shard.standardize(*self._moments)

    def on_layout(self, layout, _payload):
        size = sum(math.prod(tensor.shape) for tensor in layout.tensors)
        self._theta = array(self._type, bytes(size * array(self._type).itemsize))

    def on_work(self, work, payload):
        if payload:
            values = from_bytes(self._type, payload)
            self._theta[work.offset : work.offset + len(values)] = values
        for position, assignment in enumerate(work.assignments, start=1):
            pull = position == len(work.assignments)
            if assignment.kind == pb.Assignment.KIND_GRADIENT:
                self._gradient(work.version, assignment, pull)
                continue
            if assignment.kind == pb.Assignment.KIND_STATISTICS:
                self._count_rows(assignment)
            elif assignment.kind == pb.Assignment.KIND_LOSS:
                # The format lets a worker decline.
                lease = {"shard": assignment.shard, "term": assignment.term, "step": assignment.step}
                self._send(scores=pb.Scores(**lease, version=work.version, training=pb.ScoreSums()))
            else:
                self._initial(assignment)
            if pull:
                self._send(pull=pb.PullWork())

    def _count_rows(self, assignment):
        shard = self._shards[assignment.shard] = Shard(self._path, self._job_file, assignment.shard)
        shard_stats = pb.ShardStats(
            shard=assignment.shard, term=assignment.term, rows=len(shard.y), features=shard.features, classes=0
        )
        wanted = self._job_file["data"]["standardize"]
        self._send(shard_stats=shard_stats, payload=to_bytes("d", shard.moments()) if wanted else b"")

    def _initial(self, assignment):
        shard = self._shards[assignment.shard]
        tensors = self._task.tensors(shard.features)
        theta = self._task.initial(shard, shard.batch(0, self._rows))
        for offset, chunk in self._chunks(theta):
            declared = [common.Tensor(name=name, shape=shape) for name, shape in tensors] if offset == 0 else []
            initial = pb.Initial(shard=assignment.shard, term=assignment.term, tensors=declared, offset=offset)
            self._send(initial=initial, payload=chunk)

    def _gradient(self, version, assignment, pull):
        if assignment.shard not in self._shards:
            shard = self._shards[assignment.shard] = Shard(self._path, self._job_file, assignment.shard)
            if self._moments:
                shard.standardize(*self._moments)
        shard = self._shards[assignment.shard]
        rows = shard.batch(assignment.step, self._rows)
        loss, gradient = self._task.summed(self._theta, shard, rows)
        chunks = self._chunks(gradient)
        for number, (offset, chunk) in enumerate(chunks, start=1):
            push = pb.Push(
                shard=assignment.shard,
                term=assignment.term,
                step=assignment.step,
                version=version,
                samples=len(rows),
                loss=loss / len(rows),
                offset=offset,
                pull=pull and number == len(chunks),
            )
            self._send(push=push, payload=chunk)

    def _chunks(self, values):
        data = to_bytes(self._type, values)
        itemsize = array(self._type).itemsize
        starts = range(0, len(data), self._chunk_bytes)
        return [(start // itemsize, data[start : start + self._chunk_bytes]) for start in starts]

    def on_refusal(self, refusal, _payload):
        print(f"refused: {refusal.reason}", file=sys.stderr)

    def on_ended(self, ended, _payload):
        print(common.JobState.Name(ended.status), flush=True)
        sys.stdin.read()
        self._send(leave=pb.Leave(reason="one job is enough"))
        self._out.put(None)


def to_bytes(kind, values):
    """Little-endian bytes of float32 (f) or float64 (d) values."""
    values = array(kind, values)
    if sys.byteorder == "big":
        values.byteswap()
    return values.tobytes()


def from_bytes(kind, data):
    """The values in little-endian bytes."""
    values = array(kind, data)
    if sys.byteorder == "big":
        values.byteswap()
    return values


if __name__ == "__main__":
    folder = Path(sys.argv[1]) / "pem"
    Worker(*sys.argv[2:], [(folder / name).read_bytes() for name in ("ca.crt", "client.key", "client.crt")]).run()
    assert Path(sys.modules["paramserver"].__file__).is_relative_to(sys.argv[1])
    assert "numpy" not in sys.modules
