"""The client that both sides get, the objects that it creates, and the servers' use of CPU and memory."""

import http.client
import json
import re
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from compare.control_planes import PATIENCE_SECONDS, ControlPlane, until
from compare.real_nodes import IMAGE

Json = Any
# Servers close connections that are idle for long.
KEEP_ALIVE_SECONDS = 20
WORKLOAD_COMMAND = ["sleep", "900"]


def process_cpu_seconds(pid: int) -> float:
    """Reads the clock that `clock_getcpuclockid` names. It includes the threads that have ended."""
    return time.clock_gettime((~pid << 3) | 2)


def pod_spec(**more: Json) -> Json:
    # Without a grace period, a deletion needs no confirmation from the node.
    container = {"name": "c", "image": IMAGE, "imagePullPolicy": "Never", "command": WORKLOAD_COMMAND,
                 "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}}
    return {"terminationGracePeriodSeconds": 0, "containers": [container], **more}


class Cluster:
    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.thread = threading.local()

    def raw(self, method: str, path: str, body: Json = None) -> bytes:
        connection, used = vars(self.thread).pop("kept", (None, 0))
        if not connection or time.monotonic() - used > KEEP_ALIVE_SECONDS:
            connection = self.plane.connect()
        connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
        answer = connection.getresponse()
        data: bytes = answer.read()
        self.thread.kept = connection, time.monotonic()
        if answer.status >= 300:
            raise http.client.HTTPException(f"{method} {path}: {answer.status} {data[:200]!r}")
        return data

    def items(self, path: str) -> Json:
        return json.loads(self.raw("GET", path))["items"]

    def create_all(self, path: str, objects: Iterable[Json]) -> None:
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda body: self.raw("POST", path, body), objects))

    def create_namespace(self, name: str) -> None:
        self.raw("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        until("a ServiceAccount", lambda: self.raw("GET", f"/api/v1/namespaces/{name}/serviceaccounts/default"), 0.02)

    def create_nodes(self, count: int) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        room = {"cpu": "8", "memory": "32Gi", "pods": "110"}
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now}
        self.create_all("/api/v1/nodes", (
            {"metadata": {"name": f"n{index}", "labels": {"kubernetes.io/hostname": f"n{index}"}},
             "status": {"capacity": room, "allocatable": room, "conditions": [ready]}} for index in range(count)))
        self.await_nodes(count)

    def create_deployment(self, namespace: str, replicas: int, **more: Json) -> str:
        """Returns the Deployment's path."""
        path, labels = f"/apis/apps/v1/namespaces/{namespace}/deployments", {"app": "work"}
        template = {"metadata": {"labels": labels}, "spec": pod_spec(**more)}
        spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
        self.raw("POST", path, {"metadata": {"name": "work"}, "spec": spec})
        return f"{path}/work"

    def await_nodes(self, count: int) -> None:
        def untainted() -> int:
            return sum(not node["spec"].get("taints") for node in self.items("/api/v1/nodes"))

        until("nodes without taints", lambda: untainted() == count, 0.3)

    def await_empty(self, path: str) -> None:
        until(f"an empty {path}", lambda: not self.items(path), 0.05)

    def await_pods(self, namespace: str, selector: str, count: int) -> None:
        """Upstream ends a watch that falls behind; the next one names all pods again."""
        path = f"/api/v1/namespaces/{namespace}/pods?watch=1&resourceVersion=0&fieldSelector={selector}"
        seen, deadline = set(), time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            connection = self.plane.connect()
            connection.request("GET", path)
            with connection.getresponse() as stream:
                for line in stream:
                    if b'"ADDED"' in line and (name := re.search(rb'"name":"(work-[^"]+-[^"]+)"', line)):
                        seen.add(name[1])
                    if len(seen) >= count:
                        return
        raise RuntimeError(f"only {len(seen)} of {count} pods match {selector}")

    def cpu_seconds(self) -> float:
        return sum(process_cpu_seconds(process.pid) for process in self.plane.processes.values())

    def pss_mib(self) -> float:
        texts = (Path(f"/proc/{process.pid}/smaps_rollup").read_text() for process in self.plane.processes.values())
        return sum(int(re.findall(r"(?m)^Pss:\s+(\d+)", text)[0]) for text in texts) / 1024
