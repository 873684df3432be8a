"""A parameter server for linear regression. It holds θ = (slope, intercept), and never sees the data."""

import argparse
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import numpy as np
from protocol import PORT, messages, services, tensors


class ParameterServer:
    def __init__(self):
        self.job = None
        self.version = 0  # the number of updates so far
        self.pending = []  # the pushes that are not in θ yet
        self.lock = threading.Condition()  # guards all attributes: gRPC calls us from several threads

    def Create(self, request, context):
        with self.lock:
            if self.job is None:  # the first worker creates the job, and the others join it
                self.job = request
                self.theta = np.array(request.init["w"].values)
                self.clocks = [0] * request.workers  # the next step of each worker
                self.pushes_left = request.workers * request.steps
            return messages.CreateResponse()

    def Pull(self, request, context):
        with self.lock:
            step = self.clocks[request.rank]
            ended = step == self.job.steps
            if ended:  # the result needs the pushes of all workers
                self.lock.wait_for(lambda: self.pushes_left <= 0)
            elif self.job.mode == "sync":  # the barrier: step n starts only after n updates
                self.lock.wait_for(lambda: self.version >= step)
            return messages.PullResponse(theta=tensors(self.theta), step=step, version=self.version, ended=ended)

    def Push(self, request, context):
        with self.lock:
            self.clocks[request.rank] = request.step + 1
            self.pending.append(request)
            self.pushes_left -= 1
            if self.job.mode == "async" or len(self.pending) == self.job.workers:
                self.update()
            self.lock.notify_all()
            return messages.PushResponse(counted=True)

    def update(self):
        gradients = [push.gradient["w"].values for push in self.pending]
        samples = [push.samples for push in self.pending]
        self.theta -= self.job.learning_rate * np.average(gradients, axis=0, weights=samples)
        self.pending = []
        self.version += 1


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--port", type=int, default=PORT)
args = parser.parse_args()
signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the process even while a pull waits

# A waiting pull occupies a thread. The option keeps a second server from sharing our port.
server = grpc.server(ThreadPoolExecutor(16), options=[("grpc.so_reuseport", 0)])
services.add_ParameterServiceServicer_to_server(ParameterServer(), server)
port = server.add_insecure_port(f"127.0.0.1:{args.port}")
server.start()
print(f"listening on port {port}", flush=True)
server.wait_for_termination()
