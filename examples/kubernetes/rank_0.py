"""Runs the command of the server's pod. Starts the workers, and ends all pods when training has ended or failed.

A Job cannot tell a mistake from an eviction without a `podFailurePolicy`. With one, it does not replace the pod of a
lost node. So the Job has no retry limit, and this file tells Kubernetes when to stop.
"""

import fcntl
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
VOLUME = Path("/job/runs")

#: The exit statuses for a failed job or program, and for a mistake. Higher ones stand for signals.
FINAL = range(1, 128)

#: Maximum number of pods in a row that are killed without a warning, for example because they need too much memory.
MAX_CRASHES = 6


def main() -> int:
    """Return the exit status of the pod."""
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with (VOLUME / "lock").open("w", encoding="utf-8") as lock:
        # The pod that this one replaces may still be writing its last snapshot.
        fcntl.flock(lock, fcntl.LOCK_EX)
        scale_workers(int(os.environ["WORLD_SIZE"]) - 1)
        status = train(sys.argv[1:], signals)
    if status == 0 or status in FINAL:
        scale_workers(0)
    if status in FINAL:
        patch("batch", "jobs/training", backoffLimit=0)
    return status


def train(command: list[str], signals: list[int]) -> int:
    """Run the command and return its exit status, or stop it and return 143 when `signals` gets an entry."""
    # A pod cannot record its own crash. So each pod increments the count first, and clears it when it ends.
    count = VOLUME / "crashes"
    crashes = len(count.read_bytes()) if count.exists() else 0
    if crashes >= MAX_CRASHES:
        count.unlink()
        print(f"error: {crashes} pods in a row were killed; `kubectl describe pods` says why", file=sys.stderr)
        return 1
    count.write_bytes(b"x" * (crashes + 1))
    process = subprocess.Popen(command)
    while process.poll() is None:
        time.sleep(0.1)
        if signals:
            count.unlink()
            process.terminate()
            process.wait()
            return 128 + signal.SIGTERM
    if process.returncode < 0:
        return 128 - process.returncode
    count.unlink()
    return process.returncode


def scale_workers(replicas: int) -> None:
    """Set the number of pods in the Deployment from workers.yaml."""
    patch("apps", "deployments/training-workers/scale", replicas=replicas)


def patch(group: str, path: str, **spec: int) -> None:
    """Set fields in the `spec` of an object in this namespace. Print a warning if that fails."""
    try:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        namespace, token = ((ACCOUNT / file).read_text(encoding="utf-8") for file in ("namespace", "token"))
        request = urllib.request.Request(
            f"https://{f'[{host}]' if ':' in host else host}:{port}/apis/{group}/v1/namespaces/{namespace}/{path}",
            json.dumps({"spec": spec}).encode(),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/merge-patch+json"},
            method="PATCH",
        )
        context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        urllib.request.urlopen(request, timeout=30, context=context).close()
    except (KeyError, OSError) as error:
        print(f"warning: cannot set {spec} in {path}, so do it with kubectl: {error!r}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
