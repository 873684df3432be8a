"""A worker for linear regression. It owns one shard of the data, and computes gradients on it."""

import argparse
import time
from pathlib import Path

import grpc
import numpy as np
from protocol import PORT, messages, services, tensors

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("rank", type=int, choices=[0, 1])
parser.add_argument("--port", type=int, default=PORT)
parser.add_argument("--mode", choices=["sync", "async"], default="sync")
parser.add_argument("--leave-at", type=int, help="leave instead of computing this step")
parser.add_argument("--pause", type=float, default=0.03, help="seconds to sleep in each step, so that you can watch")
args = parser.parse_args()

points = np.loadtxt(Path(__file__).resolve().parents[1] / "line.csv", delimiter=",", skiprows=1)
x, y = np.array_split(points, 2)[args.rank].T

server = services.ParameterServiceStub(grpc.insecure_channel(f"127.0.0.1:{args.port}"))
me = {"name": "line", "rank": args.rank}
settings = {"workers": 2, "steps": 300, "mode": args.mode, "learning_rate": 0.1}
server.Create(messages.CreateRequest(**me, **settings, init=tensors([0, 0])))

while True:
    pulled = server.Pull(messages.PullRequest(**me))
    slope, intercept = pulled.theta["w"].values
    if pulled.ended or pulled.step % 50 == 0:
        print(f"update {pulled.version}: slope {slope:.4f}, intercept {intercept:.4f}", flush=True)
    if pulled.ended or pulled.step == args.leave_at:
        break
    error = slope * x + intercept - y
    gradient = tensors([2 * np.mean(error * x), 2 * np.mean(error)])  # of the mean squared error
    time.sleep(args.pause)
    push = messages.PushRequest(**me, step=pulled.step, version=pulled.version, gradient=gradient, samples=len(x))
    server.Push(push)
