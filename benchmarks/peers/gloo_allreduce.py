"""Times rounds of a gloo all-reduce (torch.distributed on CPUs): `python gloo_allreduce.py SIZE WORKERS ROUNDS`.

In a round the float32 gradients of all workers are summed in place over TCP loopback, and every worker applies SGD to
its copy of θ. Prints one JSON object. Exit status 3 without torch.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from typing import Any

try:
    import torch
    import torch.distributed as dist
except ImportError:
    sys.exit(3)

WARM_UP = 0.2
RATE = 0.01


def work(rank: int, workers: int, size: int, rounds: int, meeting: str, answers: Any) -> None:
    """Run one worker."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", init_method=f"file://{meeting}", rank=rank, world_size=workers)
    gradient, theta = torch.full((size,), 0.5), torch.zeros(size)

    def one() -> None:
        dist.all_reduce(gradient)
        theta.add_(gradient, alpha=-RATE / workers)

    one()
    is_right = bool((theta == -RATE / workers * 0.5 * workers).all())
    # All-reduce leaves the sum in `gradient`. Zeros stay zeros, so no round has to reset them.
    gradient.zero_()
    dist.barrier()
    rounds_s: list[float] = []
    for _ in range(rounds):
        started = time.perf_counter()
        one()
        rounds_s.append(time.perf_counter() - started)
    dist.barrier()
    answers.put((rank, rounds_s, is_right))
    dist.destroy_process_group()


def main() -> None:
    """Run all workers and print the median round of the first."""
    size, workers, rounds = map(int, sys.argv[1:])
    context = multiprocessing.get_context("spawn")
    answers = context.Queue()
    with tempfile.TemporaryDirectory() as folder:
        arguments = (workers, size, rounds, f"{folder}/meeting", answers)
        processes = [context.Process(target=work, args=(rank, *arguments), daemon=True) for rank in range(workers)]
        for process in processes:
            process.start()
        found = sorted(answers.get(timeout=600) for _ in processes)
        for process in processes:
            process.join()
    if not all(is_right for *_, is_right in found):
        sys.exit("a worker has a wrong θ")
    print(json.dumps({"median_ms": 1e3 * statistics.median(found[0][1][int(rounds * WARM_UP) :])}))


if __name__ == "__main__":
    main()
