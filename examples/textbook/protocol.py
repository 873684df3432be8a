"""What the server and the workers agree on. docs/textbook.md explains this example."""

import json

WORKERS = 2
STEPS = 300
PORT = 5151


def encode(message):
    """gRPC carries bytes. Ours are JSON, so there is no .proto file to compile."""
    return json.dumps(message).encode()


def decode(data):
    return json.loads(data)
