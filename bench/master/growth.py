"""Measures a master's CPU time for one pod's life and for an idle minute, in a small and a large cluster.

The nodes are played: each has a real agent's Node and watches, a connection for each watch, and four pods.
"""

import argparse
import json
import resource
import selectors
import ssl
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

import real_agent

from weight.operations import DEFAULT, Client, master

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
PODS_PER_NODE, RENEWAL_SECONDS = 4, 10
ROUNDS, LIVES = 7, 40


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000000Z", time.gmtime())


class Watches:
    """Reads many watches on one thread, and counts the deletions that they report."""

    def __init__(self) -> None:
        self.selector, self.deletions = selectors.DefaultSelector(), 0

    def open(self, client: Client, url: str) -> None:
        connection = client.connect()
        connection.request("GET", url)
        stream = connection.sock
        assert stream.recv(1 << 16).startswith(b"HTTP/1.1 200"), url
        stream.setblocking(False)
        self.selector.register(stream, selectors.EVENT_READ, stream)

    def read(self) -> None:
        while True:
            for key, _ in self.selector.select():
                with suppress(ssl.SSLWantReadError):
                    while data := key.data.recv(1 << 16):
                        self.deletions += data.count(b'{"type":"DELETED"')
                    # The master has stopped.
                    return


class Cluster:
    def __init__(self, client: Client, pid: int, agent: real_agent.Agent, size: int) -> None:
        self.client, self.pid, self.agent, self.lives = client, pid, agent, 0
        self.nodes, self.watches = [f"played-{number}" for number in range(size)], Watches()
        for number, node in enumerate(self.nodes):
            self.register(number, node)
        for number, node in enumerate(self.nodes * PODS_PER_NODE):
            self.create_pod(f"standing-{number}", node)
            self.report(f"standing-{number}", agent.pod["status"])
        revision = json.loads(client.send("GET", "/api/v1/namespaces"))["metadata"]["resourceVersion"]
        for node in self.nodes:
            for url in agent.watches:
                self.watches.open(client, f"{url.replace(real_agent.NODE, node)}&resourceVersion={revision}")
        threading.Thread(target=self.watches.read, daemon=True).start()
        self.events = client.watch(f"{DEFAULT}/events")

    def register(self, number: int, name: str) -> None:
        node = json.loads(json.dumps(self.agent.node).replace(real_agent.NODE, name))
        node["metadata"] = {"name": name, "labels": node["metadata"]["labels"]}
        node["spec"] = {"podCIDR": f"10.{128 + number // 256}.{number % 256}.0/24"}
        self.client.send("POST", "/api/v1/nodes", node)
        # Long enough to last while pods are measured without renewals.
        lease = {"holderIdentity": name, "leaseDurationSeconds": 3600, "renewTime": now()}
        self.client.send("POST", LEASES, {"metadata": {"name": name}, "spec": lease})

    def create_pod(self, name: str, node: str | None) -> None:
        spec = {"containers": [{**self.agent.pod["spec"]["containers"][0], "volumeMounts": None}], "nodeName": node}
        self.client.send("POST", f"{DEFAULT}/pods", {"metadata": {"name": name}, "spec": spec})

    def report(self, pod: str, status: Any) -> None:
        self.client.send("PATCH", f"{DEFAULT}/pods/{pod}/status", {"status": status})

    def live(self) -> None:
        """Each pod is created, bound, reported as running, deleted, reported as ended, and removed."""
        for _ in range(LIVES):
            self.lives += 1
            name = f"passing-{self.lives}"
            self.create_pod(name, None)
            assert any(f"assigned default/{name} to".encode() in line for line in self.events), "the watch ended"
            self.report(name, self.agent.pod["status"])
            self.client.send("DELETE", f"{DEFAULT}/pods/{name}")
            self.report(name, {"phase": "Succeeded"})
            self.client.send("DELETE", f"{DEFAULT}/pods/{name}?gracePeriodSeconds=0")

    def idle_minute(self) -> None:
        began, renewals = time.monotonic(), self.nodes * (60 // RENEWAL_SECONDS)
        for number, node in enumerate(renewals, 1):
            self.client.send("PATCH", f"{LEASES}/{node}", {"spec": {"renewTime": now()}})
            time.sleep(max(0, began + 60 * number / len(renewals) - time.monotonic()))

    def cpu_ms(self, work: Callable[[], None]) -> float:
        """Reads the clock that `clock_getcpuclockid` names, and leaves the master time to finish."""
        self.client.connection.close()
        clock = (~self.pid << 3) | 2
        before = time.clock_gettime(clock)
        work()
        time.sleep(0.3)
        assert self.watches.deletions == self.lives, "each deletion must reach one node"
        return (time.clock_gettime(clock) - before) * 1000


def measure(program: Path, sizes: list[int]) -> None:
    agent = real_agent.observe(program)
    with ExitStack() as stack:
        clusters = []
        for size in sizes:
            client, pid = stack.enter_context(master([program], Path(stack.enter_context(tempfile.TemporaryDirectory())), {}))
            clusters.append(Cluster(client, pid, agent, size))
        turns = [[cluster.cpu_ms(cluster.live) / LIVES for cluster in clusters] for _ in range(ROUNDS)]
        rows = {"one pod's life": [statistics.median(times) for times in zip(*turns)],
                "an idle minute": [cluster.cpu_ms(cluster.idle_minute) for cluster in clusters]}
    print(f"\n{program}, with {len(agent.watches)} watches for each node\n")
    print(f"| the master's CPU time for | {sizes[0]} nodes | {sizes[1]} nodes | ratio |\n|---|---|---|---|")
    for title, (small, large) in rows.items():
        print(f"| {title} | {small:.1f} ms | {large:.1f} ms | {large / small:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=Path, metavar="SKIFF")
    parser.add_argument("--nodes", nargs=2, type=int, default=[50, 500], metavar=("SMALL", "LARGE"))
    arguments = parser.parse_args()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    for program in arguments.programs:
        measure(program.absolute(), arguments.nodes)


if __name__ == "__main__":
    main()
