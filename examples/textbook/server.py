"""A parameter server for linear regression. It holds θ = (slope, intercept), and never sees the data."""

import argparse
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import numpy as np
from protocol import PORT, STEPS, WORKERS, decode, encode

LEARNING_RATE = 0.1


class ParameterServer:
    def __init__(self, mode):
        self.mode = mode
        self.theta = np.zeros(2)
        self.version = 0  # the number of updates so far
        self.pending = []  # the pushes that are not in θ yet
        self.received = 0
        self.lock = threading.Condition()  # guards all of the above: gRPC calls us from several threads

    def pull(self, request, context):
        with self.lock:
            if self.mode == "sync":  # the barrier: step n starts only after n updates
                self.lock.wait_for(lambda: self.version >= request["step"])
            return {"theta": self.theta.tolist()}

    def push(self, request, context):
        with self.lock:
            self.pending.append(request)
            self.received += 1
            if self.mode == "async" or len(self.pending) == WORKERS:
                self.update()
            self.lock.notify_all()
            return {}

    def update(self):
        gradient = sum(np.array(push["gradient"]) for push in self.pending)
        rows = sum(push["rows"] for push in self.pending)
        self.theta -= LEARNING_RATE * gradient / rows
        self.pending = []
        self.version += 1
        if self.version % 50 == 0:
            print(f"update {self.version}: slope {self.theta[0]:.4f}, intercept {self.theta[1]:.4f}", flush=True)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--mode", choices=["sync", "async"], default="sync")
parser.add_argument("--port", type=int, default=PORT)
args = parser.parse_args()
signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the process even while a pull waits

ps = ParameterServer(args.mode)
methods = {
    "Pull": grpc.unary_unary_rpc_method_handler(ps.pull, decode, encode),
    "Push": grpc.unary_unary_rpc_method_handler(ps.push, decode, encode),
}
# A waiting pull occupies a thread. The option keeps a second server from sharing our port.
server = grpc.server(ThreadPoolExecutor(4 * WORKERS), options=[("grpc.so_reuseport", 0)])
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("ParameterServer", methods)])
port = server.add_insecure_port(f"127.0.0.1:{args.port}")
server.start()
print(f"listening on port {port}", flush=True)

with ps.lock:
    ps.lock.wait_for(lambda: ps.received >= WORKERS * STEPS)
server.stop(grace=30).wait()
print(f"done: slope {ps.theta[0]:.4f}, intercept {ps.theta[1]:.4f}")
