"""The steps of every client with their expected results, and the pods that they use."""

import random
from pathlib import Path
from typing import Any, NamedTuple

# Both span many frames and TLS records, and end inside one.
DATA = random.Random(0).randbytes(300_007)
LINES = "".join(f"{number}\n" for number in range(1, 30_001)).encode()


class Step(NamedTuple):
    expects: bytes
    script: str = ""
    is_stream: bool = True

    def is_met_by(self, result: Path) -> bool:
        return result.exists() and result.read_bytes() == self.expects


STEPS = {
    "kubeconfig": Step(b"Active", is_stream=False),
    "apply": Step(b"1 2", is_stream=False),
    "watch": Step(b"ADDED MODIFIED DELETED"),
    "logs": Step(LINES[: LINES.index(b"1001")]),
    "exec": Step(b"got hello\nwarning\n3", "read word; echo got $word; echo warning >&2; exit 3"),
    "latest": Step(LINES, "seq 30000; read word"),
    "copy-to": Step(DATA),
    "copy-from": Step(DATA),
    "download": Step(DATA),
    "send": Step(DATA),
}


def write_source(files: Path) -> None:
    (files / "source").mkdir(parents=True)
    (files / "source/data").write_bytes(DATA)


def pods(files: Path) -> list[dict[str, Any]]:
    """`box` shares a directory with the test, so that it can check uploads without a second stream."""

    def pod(name: str, **fields: object) -> dict[str, Any]:
        container = {"name": name, "image": "skiff-example/python:latest", "imagePullPolicy": "Never", **fields}
        volume = {"name": "files", "hostPath": {"path": str(files)}}
        spec = {"containers": [container], "volumes": [volume], "restartPolicy": "Never", "terminationGracePeriodSeconds": 0}
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}

    return [
        pod("counter", command=["seq", "1000"]),
        pod(
            "box",
            command=["python3", "-c", Path(__file__).with_name("box.py").read_text()],
            volumeMounts=[{"name": "files", "mountPath": "/files"}],
            startupProbe={"tcpSocket": {"port": 9000}, "periodSeconds": 1, "failureThreshold": 60},
        ),
    ]
