"""The objects for Kubernetes: their commands, as processes of this machine, train the job."""

from __future__ import annotations

import base64
import json
import socket
from pathlib import Path
from typing import Any

import pytest

import paramserver as ps
from paramserver.client.clusters.kubernetes import FILES, MOST_BYTES, RUNS, manifest
from processes.cluster import DEADLINE_S, Cluster
from processes.forked import Process

JOB = """
task.use = "{use}"
data = {{ source = "{source}", shards = 3, batch_size = 24, standardize = false }}
train.steps = 30
"""

MODEL = """
from paramserver.worker.models.builtin.linear import LinearRegression

class Mine(LinearRegression):
    pass
"""


def write_job(folder: Path, use: str = "linear_regression", source: str = "builtin:linear") -> Path:
    path = folder / "My_job.toml"
    path.write_text(JOB.format(use=use, source=source))
    return path


def test_the_commands_of_the_pods_train_the_job(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    calm = ps.train(ps.Job.from_toml(write_job(cluster.folder)), workers=0)
    (cluster.folder / "model.py").write_text(MODEL)
    secret, files, _, service, first, others = manifest(
        write_job(cluster.folder, "model.py:Mine"), "paramserver", workers=3
    )["items"]
    again, *_ = manifest(cluster.folder / "My_job.toml", "paramserver", workers=3)["items"]
    assert again == secret, "running pods would not accept new ones"
    # A ConfigMap is mounted as links to a hidden folder.
    mount = cluster.folder / "mount"
    (mount / "..data").mkdir(parents=True)
    for name, content in files["binaryData"].items():
        (mount / "..data" / name).write_bytes(base64.b64decode(content))
        (mount / name).symlink_to(Path("..data", name))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def start(job: dict[str, Any]) -> Process:
        places = {FILES: str(mount), RUNS: str(cluster.folder), "50051": str(port), "my-job:": "127.0.0.1:"}
        text = json.dumps(job["spec"]["template"]["spec"]["containers"][0])
        for place, here in places.items():
            text = text.replace(place, here)
        container = json.loads(text)
        with monkeypatch.context() as patch:
            for variable in container["env"]:
                patch.setenv(variable["name"], variable.get("value", secret["stringData"]["key"]))
            program, *arguments = container["command"]
            if program == "paramserver":
                return cluster.start("client.cli", *arguments)
            return cluster.start(arguments[1].removeprefix("paramserver."), *arguments[2:])

    assert service["spec"]["selector"] == first["spec"]["template"]["metadata"]["labels"]
    pods = [start(others) for _ in range(others["spec"]["parallelism"])]
    pods.append(start(first))
    assert [pod.wait(DEADLINE_S) for pod in pods] == [0, 0, 0], cluster.logs()
    result = json.loads((cluster.folder / "my-job/result.json").read_text())
    assert result["theta_sha256"] == calm.theta_sha256


def test_files_that_pods_cannot_get_are_refused(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/train.csv").write_text("x,y\n1,2\n")
    with pytest.raises(ps.RequestError, match=r"data\.source is 'data/train\.csv'"):
        manifest(write_job(tmp_path, source="data/train.csv"), "paramserver", workers=2)
    (tmp_path / "large.csv").write_bytes(bytes(MOST_BYTES))
    with pytest.raises(ps.RequestError, match=r"the largest is large\.csv"):
        manifest(write_job(tmp_path, source="large.csv"), "paramserver", workers=2)
    with pytest.raises(ps.RequestError, match="choose one with --name"):
        manifest(write_job(tmp_path), "paramserver", workers=2, name="Ärger")
