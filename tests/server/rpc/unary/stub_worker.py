"""A worker that has only gRPC, numpy and the stubs of pull_push.proto: `python stub_worker.py ADDRESS RANK`.

Run a copy in a folder with the stubs, the certificates in pem/, and one batch for each step in batches.npz.
"""

import sys
from pathlib import Path

import grpc
import numpy as np
import pull_push_pb2 as api
from pull_push_pb2_grpc import ParameterServiceStub

address, rank = sys.argv[1], int(sys.argv[2])
with np.load("batches.npz") as batches:
    xs, ys = batches["x"], batches["y"]
certificates = [Path("pem", name).read_bytes() for name in ("ca.crt", "client.key", "client.crt")]
options = [("grpc.ssl_target_name_override", "paramserver")]

with grpc.secure_channel(address, grpc.ssl_channel_credentials(*certificates), options) as channel:
    server = ParameterServiceStub(channel)
    me = {"name": "line", "rank": rank}
    init = {"w": api.Tensor(shape=[2], values=[0, 0])}
    server.Create(api.CreateRequest(**me, init=init, workers=2, steps=len(xs), learning_rate=0.01))
    while not (pulled := server.Pull(api.PullRequest(**me))).ended:
        x, y, w = xs[pulled.step], ys[pulled.step], np.array(pulled.theta["w"].values)
        gradient = {"w": api.Tensor(shape=[2], values=x.T @ (x @ w - y) / len(y))}
        server.Push(api.PushRequest(**me, step=pulled.step, version=pulled.version, gradient=gradient, samples=len(y)))

assert "paramserver" not in sys.modules
np.save("result.npy", pulled.theta["w"].values)
