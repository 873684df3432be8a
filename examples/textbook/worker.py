"""A worker for linear regression. It owns one shard of the data, and computes gradients on it."""

import argparse
import time
from pathlib import Path

import grpc
import numpy as np
from protocol import PORT, STEPS, WORKERS, decode, encode

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("shard", type=int, choices=range(WORKERS))
parser.add_argument("--port", type=int, default=PORT)
parser.add_argument("--steps", type=int, default=STEPS, help="leave after this many steps")
parser.add_argument("--pause", type=float, default=0.03, help="seconds to sleep in each step, so that you can watch")
args = parser.parse_args()

points = np.loadtxt(Path(__file__).resolve().parents[1] / "line.csv", delimiter=",", skiprows=1)
x, y = np.array_split(points, WORKERS)[args.shard].T

channel = grpc.insecure_channel(f"127.0.0.1:{args.port}")
pull = channel.unary_unary("/ParameterServer/Pull", encode, decode)
push = channel.unary_unary("/ParameterServer/Push", encode, decode)

for step in range(args.steps):
    slope, intercept = pull({"step": step})["theta"]
    error = slope * x + intercept - y
    gradient = [2 * np.sum(error * x), 2 * np.sum(error)]  # of the sum of the squared errors
    time.sleep(args.pause)
    message = {"gradient": gradient, "rows": len(x)}
    push(message)
    if step % 50 == 0:
        print(f"step {step}: loss {np.mean(error**2):.6f}", flush=True)
