"""`make kubernetes`: the commands of docs/containers.md on a real cluster, which must be able to pull `IMAGE`."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.containers.commands import PYTORCH_LOOP, ROOT, SLOW_MODEL, Shell, printed_hash, wait_until

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(1800)]

SERVER, WORKER = "paramserver", "paramserver-worker"


def printed(part: str) -> str:
    """Return the block of commands in docs/containers.md that contains `part`."""
    page = (ROOT / "docs/containers.md").read_text(encoding="utf-8")
    (block,) = (block for block in re.findall(r"```bash\n(.*?)```", page, re.DOTALL) if part in block)
    return textwrap.dedent(block).replace("IMAGE", os.environ["IMAGE"])


def edit(file: Path, old: str, new: str) -> None:
    text = file.read_text(encoding="utf-8")
    assert old in text
    file.write_text(text.replace(old, new), encoding="utf-8")


@pytest.fixture
def example(tmp_path: Path) -> Iterator[Shell]:
    """A shell in a copy of the example, whose `kubectl` uses a new namespace with the standard `restricted`."""
    folder, namespace = tmp_path / "example", f"paramserver-test-{secrets.token_hex(4)}"
    shutil.copytree(ROOT / "examples/kubernetes", folder, ignore=shutil.ignore_patterns("key"))
    edit(folder / "kustomization.yaml", "registry.example.com/paramserver", os.environ["IMAGE"])
    for name in ("server.yaml", "workers.yaml"):
        # A small cluster is enough.
        edit(folder / name, "cpu: 1 ", "cpu: 100m ")
    real, kubectl = shutil.which("kubectl"), tmp_path / "kubectl"
    assert real, "kubectl is not installed"
    kubectl.write_text(f'#!/bin/sh\nexec "{real}" --namespace {namespace} "$@"\n', encoding="utf-8")
    kubectl.chmod(0o700)
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    shell = Shell(folder, PATH=path, NAMESPACE=namespace)
    shell.run("kubectl create namespace $NAMESPACE")
    try:
        shell.run("kubectl label namespace $NAMESPACE pod-security.kubernetes.io/enforce=restricted")
        yield shell
    finally:
        shell.run("kubectl delete namespace $NAMESPACE")


def pods(example: Shell, name: str = f"{SERVER},{WORKER}") -> list[dict[str, Any]]:
    """Return the pods that have not ended."""
    output = example.run(f"kubectl get pods --selector 'app.kubernetes.io/name in ({name})' --output json")
    return [pod for pod in json.loads(output)["items"] if pod["status"]["phase"] not in ("Succeeded", "Failed")]


def running(example: Shell, name: str) -> list[str]:
    return [
        pod["metadata"]["name"]
        for pod in pods(example, name)
        if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]
    ]


def wait_for_training(example: Shell) -> None:
    def is_training() -> bool:
        logs = "".join(example.run(f"kubectl logs {pod}") for pod in running(example, SERVER))
        return bool(re.search(r"^train .* loss .* 4 workers", logs, re.MULTILINE))

    wait_until(is_training, "all pods train")


def evict(example: Shell, pod: str) -> None:
    """Evict a pod, as `kubectl drain` does."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    example.run(f"echo '{eviction}' | kubectl create --raw /api/v1/namespaces/$NAMESPACE/pods/{pod}/eviction -f -")


def wait_for_end(example: Shell, condition: str) -> None:
    example.run(f"kubectl wait --for condition={condition} --timeout 5m job/training")
    wait_until(lambda: not pods(example), "all pods have ended")


def test_ten_evictions_do_not_change_the_result(example: Shell) -> None:
    (example.folder / "model.py").write_text(SLOW_MODEL.format(marker="/tmp/fast"), encoding="utf-8")
    edit(example.folder / "kustomization.yaml", "- job.toml", "- job.toml\n      - model.py")
    edit(example.folder / "job.toml", '"softmax_regression"', '"model.py:Slow"')
    edit(example.folder / "job.toml", "epochs = 30", "epochs = 200")
    example.run("PARAMSERVER_KEY_FILE=key paramserver key; kubectl apply -k .")
    # Kubernetes doubles its pause after each eviction of the server, so ten of those would take almost an hour.
    for names in ([SERVER], [WORKER] * 3, [SERVER, WORKER], [WORKER] * 2, [WORKER, SERVER]):
        wait_for_training(example)
        for name in names:
            wait_until(lambda name=name: running(example, name), "a pod runs")
            evict(example, running(example, name)[0])
    wait_for_training(example)
    (server,) = running(example, SERVER)
    # The bits depend on the CPU, so the undisturbed run is in the cluster too.
    train = "paramserver train /job/files/job.toml --workers 0 --run /tmp/calm"
    calm = example.run(f"kubectl exec {server} -- sh -c 'touch /tmp/fast; {train}'")
    wait_until(lambda: len(running(example, WORKER)) == 3, "all workers run")
    for worker in running(example, WORKER):
        example.run(f"kubectl exec {worker} -- touch /tmp/fast")
    wait_for_end(example, "Complete")
    example.run(printed("kubectl cp"))
    assert json.loads((example.folder / "training/result.json").read_bytes())["theta_sha256"] in calm


def test_a_pytorch_loop_ends_like_a_local_run_and_its_files_are_on_the_volume(example: Shell) -> None:
    (example.folder / "train.py").write_text(PYTORCH_LOOP, encoding="utf-8")
    edit(example.folder / "kustomization.yaml", "- job.toml", "- train.py")
    edit(example.folder / "server.yaml", "/job/files/job.toml", "--processes=2, /job/files/train.py")
    edit(example.folder / "server.yaml", 'WORLD_SIZE, value: "4"', 'WORLD_SIZE, value: "1"')
    output = example.run(printed("paramserver key"))
    wait_for_end(example, "Complete")
    # The bits depend on the CPU, so the local run is in the cluster too.
    example.run(printed("kubectl cp").replace("kubectl delete pod files --now", "kubectl cp train.py files:/tmp/"))
    local = example.run("kubectl exec files -- sh -ec 'cd /tmp; paramserver launch --processes 2 train.py'")
    assert printed_hash(output) == printed_hash(local)
    example.run("kubectl exec files -- cmp /tmp/model.pt /job/runs/model.pt")
    assert (example.folder / "training/theta.npz").exists()


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [("epochs =", "epoch =", "train.epoch"), ("builtin:digits/train", "missing.csv", "missing.csv")],
    ids=["typo", "missing data"],
)
def test_a_mistake_ends_all_pods_and_can_be_corrected(example: Shell, right: str, wrong: str, error: str) -> None:
    edit(example.folder / "job.toml", right, wrong)
    assert error in example.run(printed("paramserver key"))
    wait_for_end(example, "Failed")
    assert example.run("kubectl get job training --output jsonpath={.status.failed}") == "1"
    edit(example.folder / "job.toml", wrong, right)
    example.run(printed("kubectl delete job"))
    wait_for_end(example, "Complete")
