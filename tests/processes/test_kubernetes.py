"""The example for Kubernetes: the commands of its pods, as processes of this machine, train the job."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest
import yaml

import paramserver as ps
from paramserver.wire.security import KEY_VARIABLE, new_key
from processes.cluster import DEADLINE_S, Cluster
from processes.forked import Process

EXAMPLE = Path(__file__).parents[2] / "examples/kubernetes"

MODEL = """
from paramserver.worker.models.builtin.linear import SoftmaxRegression

class Mine(SoftmaxRegression):
    pass
"""


def test_the_commands_of_the_pods_train_the_job(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    job = (EXAMPLE / "job.toml").read_text(encoding="utf-8").replace("softmax_regression", "model.py:Mine")
    # A ConfigMap is mounted as links to a hidden folder.
    mount = cluster.folder / "mount"
    (mount / "..data").mkdir(parents=True)
    for name, content in {"job.toml": job, "model.py": MODEL}.items():
        (mount / "..data" / name).write_text(content, encoding="utf-8")
        (mount / name).symlink_to(Path("..data", name))
    calm = ps.train(ps.Job.from_toml(mount / "job.toml"), workers=0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    text = "---\n".join((EXAMPLE / name).read_text(encoding="utf-8") for name in ("server.yaml", "workers.yaml"))
    places = {"training:50051": "127.0.0.1:50051", "50051": port, "/job/files": mount, "/job/runs": cluster.folder}
    for place, here in places.items():
        text = text.replace(place, str(here))
    first, _, service, others = yaml.safe_load_all(text)
    key = new_key()

    def start(job: dict[str, Any]) -> Process:
        (container,) = job["spec"]["template"]["spec"]["containers"]
        with monkeypatch.context() as patch:
            for variable in container["env"]:
                patch.setenv(variable["name"], variable.get("value", f"{key}\n"))
            program, *arguments = container["command"]
            if program == "paramserver":
                return cluster.start("client.cli", *arguments)
            return cluster.start(arguments[1].removeprefix("paramserver."), *container["args"])

    assert service["spec"]["selector"] == first["spec"]["template"]["metadata"]["labels"]
    pods = [start(others) for _ in range(others["spec"]["parallelism"])]
    pods.append(start(first))
    assert [pod.wait(DEADLINE_S) for pod in pods] == [0, 0, 0, 0], cluster.logs()
    assert calm.theta_sha256 in (cluster.folder / "training/result.json").read_text(encoding="utf-8")


def test_the_objects_agree_on_names_and_numbers() -> None:
    """The test above cannot see these, because it replaces the host name, the volumes and the secret."""
    (generated,), (first, claim, service), (others,) = (
        yaml.safe_load_all((EXAMPLE / f"{name}.yaml").read_bytes()) for name in ("kustomization", "server", "workers")
    )
    (files,), (secret,) = generated["configMapGenerator"], generated["secretGenerator"]
    assert all((EXAMPLE / name).exists() for name in (*generated["resources"], *files["files"]))
    pods = [job["spec"]["template"]["spec"] for job in (first, others)]
    server, worker = (pod["containers"][0] for pod in pods)
    for pod, container in zip(pods, (server, worker), strict=True):
        assert {"name": "files", "configMap": {"name": files["name"]}} in pod["volumes"]
        source = {"secretKeyRef": {"name": secret["name"], "key": secret["files"][0]}}
        assert {"name": KEY_VARIABLE, "valueFrom": source} in container["env"]
    assert {"name": "runs", "persistentVolumeClaim": {"claimName": claim["metadata"]["name"]}} in pods[0]["volumes"]
    assert f"--server={service['metadata']['name']}:{service['spec']['ports'][0]['port']}" in worker["args"]
    assert {"name": "WORLD_SIZE", "value": str(others["spec"]["parallelism"] + 1)} in server["env"]
