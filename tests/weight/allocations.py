"""Counts the calls of malloc, calloc and realloc that an operation costs the unchanged master.

Operations come one at a time, so that no batch depends on timing. The median of several rounds
leaves out the master's start and its checkpoints.
"""

import base64
import http.client
import json
import os
import re
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

ROUNDS, OPERATIONS = 15, 30
TIMEOUT = 60 * int(os.environ.get("TEST_SLOWDOWN") or 1)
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

    def send(self, method: str, path: str, body: Any = None) -> None:
        self.connection.request(method, path, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300, (method, path, text)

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
def counted_master(program: Path, counter: Path) -> Iterator[Client]:
    """Runs a master beside the file `counter`, and waits for its controllers."""
    library, data, log = (counter.with_name(name) for name in ("count.so", "data", "log"))
    source = Path(__file__).with_name("count.c")
    subprocess.run(["cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", library, source], check=True)
    counter.write_bytes(bytes(8))
    with counter.open("r+b") as stdin, log.open("w") as stderr, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("0.0.0.0", 0))
        port = reserved.getsockname()[1]
        command = [str(program), "server", "--node-ip=127.0.0.1", f"--api-port={port}", f"--data-dir={data}"]
        with subprocess.Popen(command, env={"LD_PRELOAD": str(library)}, stdin=stdin, stdout=subprocess.PIPE, stderr=stderr) as master:
            try:
                assert master.stdout and master.stdout.readline(), log.read_text()
                client = Client(data, port)
                with client.watch(f"{DEFAULT}/serviceaccounts") as accounts:
                    accounts.readline()
                yield client
            finally:
                master.kill()


def median_of(operation: Callable[[str], None], counter: Path) -> int:
    rounds = []
    for turn in range(ROUNDS):
        before = int.from_bytes(counter.read_bytes(), sys.byteorder)
        for number in range(OPERATIONS):
            operation(f"object-{turn}-{number}")
        rounds.append(int.from_bytes(counter.read_bytes(), sys.byteorder) - before)
    assert min(rounds) > 0, "nothing was counted; does the program still use glibc's allocator?"
    return round(statistics.median(rounds) / OPERATIONS)


def of_each_operation(program: Path) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as directory, counted_master(program, counter := Path(directory, "count")) as client:
        counts = {
            "allocations of a create": median_of(lambda name: create(client, name), counter),
            "allocations of a get": median_of(lambda name: get(client, name), counter),
        }
        add_node(client)
        with client.watch(f"{DEFAULT}/events") as events:
            counts["allocations of a scheduled pod"] = median_of(lambda name: schedule(client, name, events), counter)
        return counts
