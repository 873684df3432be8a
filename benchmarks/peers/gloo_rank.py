"""One rank of a gloo all-reduce between machines: `python gloo_rank.py SIZE SECONDS STEPS`.

A step sleeps instead of computing, sums the float32 gradients of all ranks, and applies SGD. The rank and the address
are in the variables of `torchrun`. Prints the seconds of a median step.
"""

from __future__ import annotations

import statistics
import sys
import time

import torch
import torch.distributed as dist

#: Number of steps that are not timed.
WARM_UP = 2


def main() -> None:
    """Run the steps."""
    size, seconds, steps = int(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    direction, gradient, theta = torch.randn(size), torch.empty(size), torch.zeros(size)
    times = []
    for _ in range(steps):
        started = time.monotonic()
        gradient.copy_(direction)
        time.sleep(max(0.0, started + seconds - time.monotonic()))
        dist.all_reduce(gradient)
        theta.add_(gradient, alpha=-0.001 / dist.get_world_size())
        times.append(time.monotonic() - started)
    dist.barrier()
    print(statistics.median(times[WARM_UP:]))


if __name__ == "__main__":
    main()
