"""Stores one of everything in the current directory, with the paramserver that Python finds.

`released_states` runs this file under the commit of a release. So it uses only documented interfaces that all releases
have, and imports nothing of the tests. Editing the data, the code or the settings invalidates the stored states.
"""

import base64
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

import paramserver as ps

CLI = [sys.executable, "-c", "from paramserver.cli import main; main()"]

#: The key of all stored servers. It is public, so it protects nothing.
KEY = base64.urlsafe_b64encode(hashlib.sha256(b"stored states").digest()).decode().rstrip("=")
STEPS, HALT = 12, 5
MAX_AGE = 3

#: Adds `AMOUNT` to `n` in each step. The variable HALT makes it fail, so that its code stays the same.
PROGRAM = f"""\
import os
import numpy as np
import paramserver as ps

with ps.connect(init={{"n": np.zeros(1)}}, steps={STEPS}, learning_rate=1, reduce="sum") as server:
    for step in server.steps():
        if step == int(os.environ.get("HALT", -1)):
            raise InterruptedError
        print("step", step)
        server.push({{"n": np.full(1, -AMOUNT.0)}})
"""

_SCRIPT = """\
import torch
import paramserver.torch

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = paramserver.torch.join(model, optimizer)
for epoch in run.epochs(1):
    for step in run.steps(torch.utils.data.DataLoader(torch.ones(4, 1), batch_size=2)):
        for x in step:
            step.backward(model(x).mean())
        optimizer.step()
"""

_MODEL = """\
import numpy as np

print("the model is loaded")


class Line:
    def init(self, rng, batch):
        return {"w": np.zeros(batch.x.shape[1])}

    def loss_and_grad(self, params, batch):
        error = batch.x @ params["w"] - batch.y
        return np.mean(error**2) / 2, {"w": batch.x.T @ error / len(error)}
"""

_JOB = """\
[task]
use = "model.py:Line"
[data]
source = "line.csv"
label = "y"
shards = 1
batch_size = 0
[train]
steps = 3
[optimizer]
name = "sgd"
learning_rate = 0.5
"""

_COLUMNS = {"label": "bought", "progress": False}
#: The calls of `ps.train`. Most leave their batches and rates to the defaults, which differ between releases.
RUNS = {
    "validated": _COLUMNS
    | {"model": "mlp", "hidden": [2], "validation": "table.csv", "early_stopping": 50, "epochs": 40}
    | {"workers": 1, "servers": 2},
    "clicks": _COLUMNS
    | {"model": "sparse_logistic_regression", "hash": ["city", "shop"], "optimizer": "adagrad", "epochs": 40}
    | {"workers": 0},
    "linear": _COLUMNS | {"model": "logistic_regression", "optimizer": "adam", "steps": 400, "workers": 0},
}


def cli(*arguments, **variables):
    """Run a command, and return its exit status and its output."""
    done = subprocess.run([*CLI, *arguments], capture_output=True, text=True, timeout=120, env=os.environ | variables)
    return done.returncode, done.stdout + done.stderr


def succeed(*arguments, **variables):
    status, output = cli(*arguments, **variables)
    assert status == 0, output
    return output


def train(name, run, **settings):
    settings = RUNS[name] | settings
    return ps.train(settings.pop("model"), "table.csv", run=run, **settings)


def predictions(model):
    return np.asarray(model.predict_proba("new.csv"))[:, 1].tolist()


def count_rows(address, name, halt=None):
    """Run a program with a table whose rows age, and return the steps that it took."""
    settings = {"optimizer": "adagrad", "learning_rate": 1, "table_max_age": MAX_AGE, "dtype": "float64"}
    taken = []
    with (
        suppress(InterruptedError),
        ps.connect(
            address,
            name,
            init={"n": np.zeros(1)},
            tables={"t": ps.Table(2)},
            rank=0,
            workers=1,
            steps=STEPS,
            **settings,
        ) as server,
    ):
        for step in server.steps():
            if step == halt:
                raise InterruptedError
            taken.append(step)
            server.push({"n": -np.ones(1), "t": (np.array([step % 2, 100 + step]), -np.ones((2, 2)))})
    return taken


def count_with_log(address, halt):
    """Run an endless program in `async` with a log until a step, and return the steps that it took."""
    settings = {"mode": "async", "durability": "log", "learning_rate": 1, "reduce": "sum"}
    taken = []
    with (
        suppress(InterruptedError),
        ps.connect(address, "logged", init={"n": np.zeros(1)}, rank=0, workers=1, **settings) as server,
    ):
        for step in server.steps():
            if step == halt:
                raise InterruptedError
            taken.append(step)
            server.push({"n": -np.ones(1)})
    return taken


@contextmanager
def serving(*states, stop=signal.SIGTERM, has_worker=False):
    """Run a server on each state directory, and yield their addresses."""
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in states]
    addresses = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
    processes = []
    try:
        for number, state in enumerate(states):
            options = ["--listen", addresses[number], "--state", state, "--address-file", f"ready-{number}"]
            if len(states) > 1:
                options += ["--partition", f"{number}/{len(states)}"]
                options += [] if number else ["--peers", ",".join(addresses[1:])]
            Path(f"ready-{number}").unlink(missing_ok=True)
            probes[number].close()
            processes.append(subprocess.Popen([*CLI, "serve", *options]))
        deadline = time.monotonic() + 60
        while not all(Path(f"ready-{number}").exists() for number in range(len(states))):
            assert time.monotonic() < deadline
            assert all(process.poll() is None for process in processes)
            time.sleep(0.02)
        if has_worker:
            processes.append(subprocess.Popen([*CLI, "work", "--server", addresses[0], "--accept-code"]))
        yield ",".join(addresses)
    finally:
        for process in processes:
            process.send_signal(stop)
            process.wait()


def _write_project():
    cities = "Oslo", "Lima", "Kyiv"
    rows = [(20 + n * 7 % 45, cities[n % 3], 3 + 4 * (n // 2 % 3)) for n in range(300)]
    lines = [f"{age / 50},{city},{shop},{int(age + 20 * (city == 'Lima') + shop > 55)}\n" for age, city, shop in rows]
    Path("table.csv").write_text("age,city,shop,bought\n" + "".join(lines))
    Path("new.csv").write_text("age,city,shop\n0.4,Oslo,3\n1.2,Kyiv,11\n0.8,Lima,7\n")
    Path("job").mkdir()
    for name, text in {"model.py": _MODEL, "job.toml": _JOB, "line.csv": "x,y\n1,2\n1,2\n"}.items():
        Path("job", name).write_text(text)


def _write_runs():
    expected = {}
    for name in RUNS:
        expected[name] = predictions(train(name, f"runs/{name}-finished"))
        early = train(name, f"runs/{name}-unfinished", progress=lambda update: update.step > 0)
        assert early.status == "stopped", name
        expected[f"{name}-unfinished"] = predictions(early)
    return expected


def _write_launches(has_scripts):
    launch = ["launch", *(["--program"] if has_scripts else []), "--run", "runs/launched", "count.py"]
    # The first version of the program is unfinished, and the second is done.
    for amount, halt in ((1, HALT), (2, -1)):
        Path("count.py").write_text(PROGRAM.replace("AMOUNT", str(amount)))
        status, output = cli(*launch, HALT=str(halt))
        assert bool(status) == (halt > 0), output
    if has_scripts:
        Path("script.py").write_text(_SCRIPT)
        succeed("launch", "--run", "runs/script", "script.py")


def _write_servers(has_scripts):
    with serving("two/server-0", "two/server-1") as address:
        count_rows(address, "finished")
        count_rows(address, "unfinished", HALT)
        succeed("backup", "two-backup", "--server", address.split(",")[0])
    with serving("one", has_worker=True) as address:
        succeed("key", "add", "alice", "--role", "member", "--file", "alice.key", "--server", address)
        succeed("train", "job/job.toml", "--server", address, "--name", "printed", "--run", "scratch/printed")
        if has_scripts:
            succeed("launch", "--server", address, "--name", "script", "--run", "scratch/script", "script.py")
    with serving("one", stop=signal.SIGKILL) as address:
        count_with_log(address, HALT - 2)
        as_alice = {"PARAMSERVER_KEY": Path("alice.key").read_text().strip()}
        queued = "--name", "queued", "--run", "scratch/queued", "--detach"
        with ps.connect(address, "logged", rank=0, workers=1):
            # Without a worker, the program would give way to the waiting job.
            succeed("train", "job/job.toml", "--server", address, *queued, **as_alice)
            succeed("backup", "one-backup", "--server", address)
        count_with_log(address, HALT)


def main():
    has_scripts = "--program" in succeed("launch", "--help")
    _write_project()
    expected = _write_runs()
    _write_launches(has_scripts)
    _write_servers(has_scripts)
    Path("expected.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    main()
