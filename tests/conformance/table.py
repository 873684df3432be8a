"""The features that must give the same bits for every transport, number of servers and recovery."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from paramserver.wire.job.schema import Job
from tests.support.workloads.compressors import SIGN, TOP_K
from tests.support.workloads.models import OWN_POINTS, PRETRAINED

SHARDS, STEPS = 4, 6

BASE: dict[str, dict[str, Any]] = {
    "task": {"use": "mlp", "options": {"hidden": [6], "activation": "tanh"}},
    "data": {"source": "tests.support.workloads.models:points", "shards": SHARDS, "batch_size": 8, "batch_of": "shard"},
    "train": {"steps": STEPS, "seed": 3},
    "optimizer": {"learning_rate": 0.1},
    "server": {"lease_s": 60.0},
}


class Feature(NamedTuple):
    """A part of a job.

    `workers` is the number of workers that can share the work without changing the bits. With `turns`, each shard has a
    worker, and they always push in this order. In a job with sites, worker n belongs to site n modulo `sites`.
    """

    name: str
    job: dict[str, dict[str, Any]]
    workers: int = 2
    turns: tuple[int, ...] = ()
    #: The (shard, step) before which settings are changed, and their new values.
    switches: tuple[tuple[tuple[int, int], dict[str, float]], ...] = ()
    #: Whether the bits stay the same if a process is killed.
    recovers: bool = True
    #: Whether the staleness of gradients depends on timing.
    delays_vary: bool = False
    #: Whether only programs have this feature. They get the job's steps as `updates`.
    counts_updates: bool = False


def rounds(name: str, **sections: Any) -> Feature:
    """Define a feature whose bits do not depend on which worker computes a shard."""
    return Feature(name, sections)


def in_order(name: str, **sections: Any) -> Feature:
    """Define a feature whose bits depend on the order of the gradients. A single worker fixes that order."""
    return Feature(name, sections, workers=1)


def residuals(name: str, **sections: Any) -> Feature:
    """Define a codec with a residual, which is lost when its shard moves to another worker."""
    return Feature(name, sections, workers=1, recovers=False)


def in_turns(name: str, *turns: int, sections: dict[str, Any] | None = None, **train: Any) -> Feature:
    """Define a policy whose bits depend on staleness. Taking turns fixes the staleness, unless a process is killed."""
    # A worker that had used up its lead could not take its turn.
    lead = {} if train.get("weighted") else {"staleness": STEPS}
    job = {**(sections or {}), "train": {"mode": "async", **lead, **train}}
    job["data"] = {**job.get("data", {}), "shards": 2}
    return Feature(name, job, workers=2, turns=turns, recovers=False)


def tally(name: str, **train: Any) -> Feature:
    """Define a policy whose integer sums must count each gradient once, for any workers and timing."""
    train = {"reduce": "sum", "dtype": "float64", **train}
    server = {"durability": train.pop("durability", "snapshot")}
    return Feature(
        name,
        {
            "task": {"use": "tests.support.workloads.models:Tally", "options": {}},
            "data": {"source": "tests.support.workloads.models:numbers"},
            "train": train,
            "optimizer": {"learning_rate": 1.0},
            "server": server,
        },
        workers=3,
        delays_vary=train["mode"] != "sync",
    )


WORDS = {
    "task": {"use": "tests.support.workloads.sparse_tasks:TwoTables", "options": {}},
    "data": {"source": "tests.support.workloads.sparse_tasks:words", "batch_size": 16},
}
#: With `WORDS`, the loss then falls clearly in so few steps.
FAST = {"learning_rate": 1.0}
CLICKS = {
    "task": {"use": "sparse_logistic_regression", "options": {}},
    "data": {
        "source": str(Path(__file__).parents[2] / "examples" / "clicks.csv"),
        "label": "clicked",
        "hash": ["city", "device", "hour"],
        "batch_size": 20,
    },
}
WARM_START = {
    "task": {"use": "factorization_machine", "options": {"rank": 3}, "start": PRETRAINED},
    "data": {"source": "tests.support.workloads.sparse_tasks:words", "batch_size": 16},
}
LEARNING = {
    "train": {"local_steps": 2, "local_update": "difference", "local_learning_rate": 0.3},
    "optimizer": {"learning_rate": 1.0},
    "online": {"epochs": 1, "min_exchanges": 8, "max_exchanges": 8},
}
WIDE = {"task": {"use": "tests.support.workloads.models:Wide", "options": {}}, "data": {"shards": 2}}
#: Long enough for the larger chunks of a data channel.
LONG = {**WIDE, "data": {"shards": 4}}
WITH_RESIDUAL = {"exact_every": 3}
AVERAGED = {"tensors": ["b0"], "average": True}
#: θ is scored every other step. The last validation comes without a gradient.
VALIDATED = {"validation": "tests.support.workloads.models:points", "validate_every": 2 / 3}

NEW_RATES = (((0, 1), {"learning_rate": 0.05}), ((0, 5), {"learning_rate": 0.01}))

WEIGHTED = {"mode": "async", "weighted": True}
#: Shards of different sizes, whose gradients have different weights.
UNEVEN = {"shard_weights": [1.0, 2.0, 4.0, 1.0], "batch_size": 0}

FEATURES = [
    # Policies.
    rounds("sync"),
    in_order("backup_workers", train={"backup_workers": 1}),
    in_order("async", train={"mode": "async"}, optimizer={"name": "adam"}),
    in_order("async-log", train={"mode": "async"}, server={"durability": "log"}),
    in_order("async-log-clipped", train={"mode": "async"}, optimizer={"clip_norm": 0.3}, server={"durability": "log"}),
    in_order("ssp", train={"mode": "ssp", "staleness": 1}),
    in_turns("delays-scaled", 0, 0, 1, staleness_scaling=True),
    in_turns("delays-bounded", 0, 0, 1, max_delay=1),
    in_turns("ssp-delays", 0, 1, mode="ssp", staleness=1, staleness_scaling=True),
    in_order("backups-changed", train={"steps": 8})._replace(
        switches=(((0, 1), {"backup_workers": 1}), ((0, 6), {"backup_workers": 0}))
    ),
    in_order("staleness-changed", train={"steps": 8, "mode": "ssp"})._replace(
        switches=(((0, 1), {"max_delay": 9}), ((0, 3), {"staleness": 1}))
    ),
    in_order(
        "rate-changed", optimizer={"name": "adam", "groups": [{"tensors": ["b0"], "learning_rate": 0.02}]}
    )._replace(switches=NEW_RATES),
    in_order("rate-changed-log", train={"mode": "async"}, server={"durability": "log"})._replace(switches=NEW_RATES),
    in_order("table-age-changed", **WORDS)._replace(
        switches=(((0, 1), {"table_max_age": 1, "learning_rate": 0.05}), ((0, 5), {"table_max_age": 0}))
    ),
    tally("tally-sync", mode="sync"),
    tally("tally-async", mode="async"),
    tally("tally-max-delay", mode="async", max_delay=1),
    tally("tally-ssp", mode="ssp", staleness=1),
    tally("tally-log", mode="async", durability="log"),
    # Optimizers and the steps before and after them, with every way to shard the data.
    rounds("nesterov", optimizer={"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}, data={"batch_size": 0}),
    rounds("adam", optimizer={"name": "adam", "clip_norm": 0.3}),
    rounds("piecewise", optimizer={"schedule": "piecewise", "points": [[0, 0.0], [2, 1.0], [7, 0.1]]}),
    rounds("adamw", optimizer={"name": "adamw", "weight_decay": 0.1, "schedule": "cosine", "warmup_steps": 2}),
    rounds("adagrad", optimizer={"name": "adagrad"}, data={"standardize": True}),
    rounds("rmsprop", optimizer={"name": "rmsprop", "momentum": 0.5}),
    rounds(
        "uneven-shards",
        optimizer={"name": "adam", "schedule": "step", "decay_steps": 2},
        data={"shard_weights": [1.0, 2.0, 4.0, 1.0]},
    ),
    rounds("contiguous-shards", data={"contiguous_shards": True}),
    rounds("ftrl", optimizer={"name": "ftrl", "l1": 0.01}),
    rounds("lbfgs", optimizer={"name": "lbfgs"}, data={"batch_size": 0}),
    rounds(
        "curvature",
        task={"use": "logistic_regression", "options": {}},
        optimizer={"name": "lbfgs", "curvature": True},
        data={"batch_size": 0},
    ),
    rounds("tolerance", stop={"tolerance": 10.0}, train={"dtype": "float64"}),
    rounds("wide", **WIDE, optimizer={"momentum": 0.9, "clip_norm": 9.0}),
    # Robust aggregation.
    rounds("median", train={"aggregate": "median"}),
    in_order("backup_workers-median", train={"backup_workers": 1, "aggregate": "median"}),
    rounds("refuse-norm", train={"refuse_norm": 1e6}),
    # Codecs.
    rounds("bf16", wire={"push": "bf16", "pull": "bf16"}),
    rounds("wide-bf16", **WIDE, wire={"push": "bf16", "pull": "bf16"}),
    rounds("long-chunks", **LONG, optimizer={"momentum": 0.9}),
    rounds("long-chunks-int8", **LONG, wire={"push": "int8", "pull": "bf16"}),
    rounds("int8", wire={"push": "int8", "pull": "int8"}),
    rounds("wide-int4", **WIDE, wire={"push": "int4", "pull": "int4"}),
    rounds("topk-without-feedback", wire={"push": TOP_K, "error_feedback": False}),
    residuals("topk", wire={"push": TOP_K, **WITH_RESIDUAL}),
    residuals("sign", wire={"push": SIGN, **WITH_RESIDUAL}, optimizer={"learning_rate": 0.01}),
    in_order(
        "async-int8-log", train={"mode": "async"}, wire={"push": "int8", "pull": "int4"}, server={"durability": "log"}
    ),
    residuals("async-topk", train={"mode": "async"}, wire={"push": TOP_K, **WITH_RESIDUAL}),
    residuals(
        "async-sign-log",
        train={"mode": "async"},
        wire={"push": SIGN, **WITH_RESIDUAL},
        server={"durability": "log"},
    ),
    # Local steps.
    rounds("downpour", train={"local_steps": 3}, optimizer={"name": "adagrad"}),
    rounds(
        "diloco",
        train={"local_steps": 2, "local_update": "difference", "local_learning_rate": 0.1},
        optimizer={"learning_rate": 0.7, "momentum": 0.9, "nesterov": True},
    ),
    in_order("async-downpour", train={"mode": "async", "local_steps": 2}),
    in_order(
        "ssp-difference",
        train={
            "mode": "ssp",
            "local_steps": 2,
            "local_update": "difference",
            "local_learning_rate": 0.1,
        },
        optimizer={"learning_rate": 1.0},
    ),
    # Tables.
    rounds("tables", **WORDS, optimizer={"name": "adam"}),
    # Without table_max_rows, because each server enforces its own share of it.
    rounds("tables-forgetting", **WORDS, server={"table_max_age": 3}),
    rounds("tables-clipped", **WORDS, optimizer={"name": "rmsprop", "momentum": 0.5, "clip_norm": 0.05}),
    rounds("tables-int8", **WORDS, optimizer={"momentum": 0.9}, wire={"push": "int8", "pull": "bf16"}),
    in_order("async-tables", **WORDS, train={"mode": "async"}, optimizer={"name": "ftrl", "l1": 0.003, **FAST}),
    in_turns("tables-delays", 0, 0, 1, sections={**WORDS, "optimizer": {"name": "adam"}}, staleness_scaling=True),
    rounds("hashed-ftrl", **CLICKS, optimizer={"name": "ftrl", "l1": 0.003}),
    rounds(
        "factorization-machine",
        task={"use": "factorization_machine", "options": {"rank": 3, "l2": 0.01}},
        data={"source": "tests.support.workloads.sparse_tasks:words", "batch_size": 16},
        optimizer={"name": "adagrad"},
    ),
    rounds("tables-from-yesterday", **WARM_START, optimizer={"name": "ftrl", "l1": 0.003}),
    rounds(
        "matrix-factorization",
        task={"use": "matrix_factorization", "options": {"rank": 2, "l2": 0.01}},
        data={"source": "tests.support.workloads.models:ratings"},
        optimizer={"name": "adamw", "weight_decay": 0.01},
    ),
    # Models that learn between the exchanges.
    rounds("learnt-clicks", **CLICKS, **LEARNING),
    rounds("learnt-from-yesterday", **WARM_START, **LEARNING),
    in_order("learnt-async", **WARM_START, **{**LEARNING, "train": {**LEARNING["train"], "mode": "async"}}),
    rounds("learnt-forgetting", **CLICKS, server={"table_max_age": 3}, **LEARNING),
    rounds(
        "learnt-factors",
        task={"use": "matrix_factorization", "options": {"rank": 2, "l2": 0.01}},
        data={
            "source": "tests.support.workloads.models:ratings",
            "validation": "tests.support.workloads.models:ratings",
        },
        **LEARNING,
    ),
    # Groups of tensors.
    rounds("averaged-clipped", optimizer={"name": "adam", "clip_norm": 0.3, "groups": [AVERAGED]}),
    in_order(
        "async-averaged-log",
        train={"mode": "async"},
        optimizer={"clip_norm": 0.3, "groups": [AVERAGED]},
        server={"durability": "log"},
    ),
    rounds("averaged-median", train={"aggregate": "median"}, optimizer={"groups": [AVERAGED]}),
    rounds(
        "tables-groups",
        **WORDS,
        optimizer={
            "name": "adamw",
            "clip_norm": 0.05,
            "groups": [
                {"tensors": ["v"], "learning_rate": 0.01, "weight_decay": 0.1},
                {"tensors": ["b"], "average": True},
            ],
        },
    ),
    rounds(
        "tables-own-optimizers",
        **WORDS,
        optimizer={
            "name": "adam",
            "groups": [{"tensors": ["v"], "name": "adagrad"}, {"tensors": ["w"], "name": "ftrl", "l1": 0.003}],
        },
    ),
    # Validation.
    rounds("validated", data=VALIDATED, optimizer={"name": "adam"}),
    # Its best θ is not its last.
    rounds("validated-overshooting", data=VALIDATED, optimizer={"learning_rate": 8.0}),
    rounds("validated-bf16", data=VALIDATED, wire={"push": "bf16", "pull": "bf16"}),
    rounds("validated-lbfgs", data={**VALIDATED, "batch_size": 0, "validate_every": 2}, optimizer={"name": "lbfgs"}),
    in_order("validated-async", data=VALIDATED, train={"mode": "async"}),
    rounds(
        "validated-tables",
        task=WORDS["task"],
        data={**WORDS["data"], **VALIDATED, "validation": WORDS["data"]["source"]},
        optimizer={"name": "adam"},
    ),
    # Sites of unequal size. The first has two workers.
    rounds(
        "sites",
        data={"source": OWN_POINTS, "sites": 2, "standardize": True, **VALIDATED, "validation": 0.25},
        optimizer={"learning_rate": 8.0},
    )._replace(workers=3),
    # Sums: three workers hold unequal subtrees, and servers share buckets of the codec.
    rounds(
        "odd-int8",
        task={"use": "tests.support.workloads.models:Odd", "options": {}},
        data={"shards": 7},
        wire={"push": "int8"},
    )._replace(workers=3),
    # Shards that share the steps.
    in_order("weighted", train=WEIGHTED, data=UNEVEN, optimizer={"momentum": 0.5, "schedule": "cosine"}),
    in_order(
        "weighted-averaged-log",
        train=WEIGHTED,
        data=UNEVEN,
        optimizer={"name": "adam", "groups": [AVERAGED]},
        server={"durability": "log"},
        stop={"tolerance": 1e-12},
    ),
    in_order("weighted-tables", task=WORDS["task"], data={**WORDS["data"], **UNEVEN}, train=WEIGHTED),
    # Its best θ is not its last.
    in_order(
        "weighted-validated-tables",
        task=WORDS["task"],
        data={**WORDS["data"], **UNEVEN, "validation": WORDS["data"]["source"]},
        train=WEIGHTED,
        stop={"watch": "max loss"},
    ),
    in_turns("weighted-delays", 0, 0, 1, weighted=True),
    in_order("updates", train={"mode": "async"}, optimizer={"schedule": "cosine"})._replace(counts_updates=True),
    in_order("updates-log", train={"mode": "async"}, server={"durability": "log"})._replace(counts_updates=True),
    # Its batches are equal. Otherwise the reference, which has `steps`, would weight the pushes of a round differently.
    in_order(
        "updates-tables",
        task=WORDS["task"],
        data={**WORDS["data"], "batch_size": 15},
        train={"mode": "async"},
        optimizer=FAST,
    )._replace(counts_updates=True),
]

#: Features that several servers refuse, with the message.
REFUSED: dict[str, str] = {
    "refuse-norm": r"train\.refuse_norm = 1e\+06 needs whole gradients",
    "topk": r"wire\.push = '.*TopK' needs whole gradients",
    "topk-without-feedback": r"wire\.push = '.*TopK' needs whole gradients",
    "async-topk": r"wire\.push = '.*TopK' needs whole gradients",
    "sign": r"wire\.push = '.*Sign' needs whole gradients",
    "async-sign-log": r"wire\.push = '.*Sign' needs whole gradients",
}


def make_job(feature: Feature, partitions: int) -> Job:
    """Return the job of a cell."""
    sections = {*BASE, *feature.job}
    tables = {name: {**BASE.get(name, {}), **feature.job.get(name, {})} for name in sorted(sections)}
    tables["server"]["servers"] = partitions
    return Job.from_dict(tables).with_all_set()
