"""Runs a master, and the operations whose allocations and instructions are counted.

Operations come one at a time, so that no batch depends on timing. The median of several rounds
leaves out the master's start and its checkpoints.
"""

import base64
import http.client
import json
import re
import socket
import ssl
import statistics
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from harness.settings import PATIENCE

ROUNDS, OPERATIONS = 15, 30
TIMEOUT = 2 * PATIENCE
DEFAULT = "/api/v1/namespaces/default"


class Client:
    """The administrator's connection to a master."""

    def __init__(self, data: Path, port: int) -> None:
        fields = re.findall(r"([a-z-]+)-data: (\S+)", (data / "admin.kubeconfig").read_text())
        pem = {name: base64.b64decode(value).decode() for name, value in fields}
        (data / "client.pem").write_text(pem["client-certificate"] + pem["client-key"])
        self.port, self.tls = port, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(cadata=pem["certificate-authority"])
        self.tls.load_cert_chain(data / "client.pem")
        self.connection = self.connect()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=TIMEOUT)

    def send(self, method: str, path: str, body: Any = None) -> bytes:
        media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        self.connection.request(method, path, body and json.dumps(body).encode(), {"Content-Type": media_type})
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300, (method, path, text)
        return text

    def watch(self, path: str) -> http.client.HTTPResponse:
        connection = self.connect()
        connection.request("GET", f"{path}?watch=true")
        response = connection.getresponse()
        assert response.status == 200, (path, response.read())
        return response


def get(client: Client, name: str) -> None:
    client.send("GET", f"{DEFAULT}/configmaps/{name}")


def create(client: Client, name: str) -> None:
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"key": "x" * 200}}
    client.send("POST", f"{DEFAULT}/configmaps", config_map)


def schedule(client: Client, name: str, events: http.client.HTTPResponse) -> None:
    container = {"name": "web", "image": "web:1", "resources": {"requests": {"cpu": "10m"}}}
    # No agent renews the node's lease, so a slow run sees it tainted.
    spec = {"containers": [container], "tolerations": [{"operator": "Exists"}]}
    metadata = {"name": name, "labels": {"app": "web"}}
    client.send("POST", f"{DEFAULT}/pods", {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    assert any(b'"Scheduled"' in line for line in events), "the watch ended"


def add_node(client: Client) -> None:
    room = {"cpu": "100", "memory": "100Gi", "pods": "1000"}
    status = {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]}
    client.send("POST", "/api/v1/nodes", {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}, "status": status})


@contextmanager
def master(
    program: Sequence[str | Path], directory: Path, environment: dict[str, str], stdin: IO[bytes] | None = None
) -> Iterator[tuple[Client, int]]:
    """Runs a master in `directory`, and waits for its controllers. Yields a client and the process id."""
    data, log = directory / "data", directory / "log"
    with log.open("w") as stderr, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("0.0.0.0", 0))
        port = reserved.getsockname()[1]
        command = [*program, "server", "--node-ip=127.0.0.1", f"--api-port={port}", f"--data-dir={data}"]
        with subprocess.Popen(command, env=environment, stdin=stdin, stdout=subprocess.PIPE, stderr=stderr) as process:
            try:
                assert process.stdout and process.stdout.readline(), log.read_text()
                client = Client(data, port)
                with client.watch(f"{DEFAULT}/serviceaccounts") as accounts:
                    accounts.readline()
                yield client, process.pid
            finally:
                process.kill()


def median_of(operation: Callable[[str], None], total: Callable[[], int]) -> int:
    rounds = []
    for turn in range(ROUNDS):
        before = total()
        for number in range(OPERATIONS):
            operation(f"object-{turn}-{number}")
        rounds.append(total() - before)
    return round(statistics.median(rounds) / OPERATIONS)


def count_each(client: Client, total: Callable[[], int]) -> dict[str, int]:
    """The amount by which each operation raises the master's counter `total`."""
    counts = {
        "a create": median_of(lambda name: create(client, name), total),
        "a get": median_of(lambda name: get(client, name), total),
    }
    add_node(client)
    with client.watch(f"{DEFAULT}/events") as events:
        counts["a scheduled pod"] = median_of(lambda name: schedule(client, name, events), total)
    return counts
