"""What the server and the workers agree on. docs/textbook.md explains this example."""

import sys
from pathlib import Path

import grpc

PORT = 5151

# gRPC looks for the .proto file on the import path, and compiles it with grpcio-tools.
sys.path.append(str(Path(__file__).resolve().parents[2] / "protos/paramserver/v1"))
messages, services = grpc.protos_and_services("pull_push.proto")


def tensors(vector):
    """A message carries arrays by name. We have only one, and call it w."""
    return {"w": messages.Tensor(shape=[len(vector)], values=vector)}
