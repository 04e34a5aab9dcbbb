"""Measures Skiff beside Kubernetes' control plane: the same work and client, by turns, each part on a new cluster.

In upstream's favour, its keys are made before the clock starts, leader election is off, its clients have no effective
rate limit, and it talks to etcd without TLS. Both keep their data below $TMPDIR.
"""

import argparse
import http.client
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from time import monotonic, sleep

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

import docker_sides
import machine
import services
from cluster import Cluster, pod_spec

from compare import real_nodes
from compare.control_planes import ControlPlane, Skiff, Upstream, until
from harness.commands import run
from harness.directories import remove_tree
from harness.namespaces import enter_private_network
from harness.settings import SKIFF, TARGET

# Titles and values. Less is better, except for rates.
Figures = Iterator[tuple[str, float]]
RATE = "per second"
LOGS = TARGET / "beside-upstream"


def scaled(size: int) -> int:
    return max(1, round(size * float(os.environ.get("SCALE", "1"))))


NODES, PODS, REPLICAS, REAL_PODS, SINGLE_PODS = map(scaled, (200, 10_000, 2_000, 20, 7))
SETTLE_SECONDS, IDLE_SECONDS, LOAD_SECONDS = map(scaled, (8, 30, 8))
MACHINE_PODS = [0, scaled(30), scaled(100)]
# Go's programs return unused memory only slowly, and a shim collects its garbage every 30 seconds.
MACHINE_SETTLE_SECONDS = scaled(45)
MACHINE_IDLE_SECONDS = scaled(60)


def start(cluster: Cluster) -> Figures:
    """A cluster is at work when a Deployment has a pod and the scheduler has judged it."""
    began = monotonic()
    cluster.plane.start_api()
    yield "start to /readyz, s", monotonic() - began
    cluster.plane.start_controllers()
    cluster.create_namespace("first")
    deployment = cluster.create_deployment("first", 1, nodeSelector={"no": "where"})
    until("the scheduler", lambda: b"Unschedulable" in cluster.raw("GET", "/api/v1/namespaces/first/pods"), 0.02)
    yield "start to controllers and scheduler at work, s", monotonic() - began
    cluster.raw("DELETE", deployment)


def idle(cluster: Cluster) -> Figures:
    yield from start(cluster)
    sleep(SETTLE_SECONDS)
    cpu = cluster.cpu_seconds()
    sleep(IDLE_SECONDS)
    yield f"idle CPU over {IDLE_SECONDS} s, ms", (cluster.cpu_seconds() - cpu) * 1000
    yield "memory (PSS) idle, MiB", cluster.pss_mib()
    yield from requests(cluster)


def requests(cluster: Cluster) -> Figures:
    """Uses 32 connections with one request each at a time. h2load has no client certificates, so it gets a token."""
    cluster.raw("POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/first/rolebindings", {
        "metadata": {"name": "load"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "first", "name": "default"}],
    })
    issued = json.loads(cluster.raw("POST", "/api/v1/namespaces/first/serviceaccounts/default/token", {"spec": {}}))
    headers = ["-H", f"authorization: Bearer {issued['status']['token']}", "-H", "content-type: application/json"]
    path, body = "/api/v1/namespaces/first/configmaps", {"apiVersion": "v1", "kind": "ConfigMap", "data": {"k": "v" * 1000}}
    cluster.raw("POST", path, {**body, "metadata": {"name": "one"}})
    file, url = cluster.plane.data / "body", f"https://127.0.0.1:{cluster.plane.port}{path}"
    file.write_text(json.dumps({**body, "metadata": {"generateName": "c-"}}))
    sleep(1)
    for verb, arguments in ("get", [f"{url}/one"]), ("create", ["-d", str(file), url]):
        before = cluster.cpu_seconds()
        text = run("h2load", "-c", "32", "-m", "1", "-D", str(LOAD_SECONDS), *headers, *arguments)
        cpu = cluster.cpu_seconds() - before
        good, *bad = map(int, re.findall(r"(\d+) \dxx", text))
        if not good or sum(bad) > good / 100:
            raise RuntimeError(f"{verb}: {good} good answers, {sum(bad)} bad ones")
        yield f"ConfigMap {verb}s {RATE}", good / LOAD_SECONDS
        yield f"server CPU per {verb}, µs", cpu / good * 1e6


def pods(cluster: Cluster) -> Figures:
    yield from start(cluster)
    cluster.create_nodes(NODES)
    cluster.create_namespace("many")
    path, began = "/api/v1/namespaces/many/pods", monotonic()
    cluster.create_all(path, ({"metadata": {"name": f"p{index}", "labels": {"app": "many"}},
                               "spec": pod_spec(nodeName=f"n{index % NODES}")} for index in range(PODS)))
    yield f"create {PODS:,} pods (Python client), s", monotonic() - began
    sleep(SETTLE_SECONDS)
    yield f"memory (PSS) with {PODS:,} pods, MiB", cluster.pss_mib()
    # With an etcd before 3.4.31 or 3.5.13, upstream answers only the second list from its cache.
    for query, title in [("", ""), ("?resourceVersion=0", ", resourceVersion=0")] * 3:
        began = monotonic()
        data = cluster.raw("GET", path + query)
        yield f"list {PODS:,} pods as JSON{title}, ms", (monotonic() - began) * 1000
        if len(json.loads(data)["items"]) != PODS:
            raise RuntimeError(f"the list lacks some of the {PODS} pods")


def deploy(cluster: Cluster) -> Figures:
    yield from start(cluster)
    cluster.create_nodes(NODES)
    cluster.create_namespace("big")
    began, cpu = monotonic(), cluster.cpu_seconds()
    cluster.create_deployment("big", REPLICAS)
    cluster.await_pods("big", "spec.nodeName!%3D", REPLICAS)
    yield f"{REPLICAS:,} replicas bound on {NODES} nodes, s", monotonic() - began
    yield "server CPU for that, s", cluster.cpu_seconds() - cpu
    sleep(2)
    began = monotonic()
    cluster.raw("DELETE", "/api/v1/namespaces/big")
    cluster.await_empty("/api/v1/namespaces?fieldSelector=metadata.name%3Dbig")
    yield "delete that namespace (upstream waits 5 s first), s", monotonic() - began


def running(cluster: Cluster) -> Figures:
    cluster.plane.start_api()
    cluster.plane.start_controllers()
    cluster.await_nodes(1)
    for turn, count in enumerate([1, REAL_PODS, REAL_PODS, REAL_PODS]):
        namespace = f"turn{turn}"
        cluster.create_namespace(namespace)
        began = monotonic()
        deployment = cluster.create_deployment(namespace, count, terminationGracePeriodSeconds=1)
        cluster.await_pods(namespace, "status.phase%3DRunning", count)
        if turn:  # The first turn only warms up.
            yield f"{REAL_PODS} pods Running (Docker; kubelet, containerd), s", monotonic() - began
        cluster.raw("DELETE", deployment)
        cluster.await_empty(f"/api/v1/namespaces/{namespace}/pods")


def service(cluster: Cluster) -> Figures:
    """The Service exists before its pod. The client runs on the node and asks for the cluster IP."""
    cluster.plane.start_api()
    cluster.plane.start_controllers()
    cluster.await_nodes(1)
    node = services.prepare_node(cluster.plane)
    probes = [("no probe", None), ("readiness probe", {"tcpSocket": {"port": 80}, "periodSeconds": 1})]
    for turn, (title, probe) in enumerate(probes[:1] + probes * SINGLE_PODS):
        cluster.create_namespace(f"turn{turn}")
        path, labels = f"/api/v1/namespaces/turn{turn}", {"app": "web"}
        metadata, spec = {"name": "web", "labels": labels}, pod_spec(terminationGracePeriodSeconds=1)
        spec["containers"][0] |= {"command": ["httpd", "-f", "-h", "/etc"], "readinessProbe": probe}
        body = {"metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}}
        address = json.loads(cluster.raw("POST", f"{path}/services", body))["spec"]["clusterIP"]
        # kube-proxy loads rules at most once a second, and a kubelet lists containers once a second.
        sleep(2 + random.random())
        began = monotonic()
        cluster.raw("POST", f"{path}/pods", {"metadata": metadata, "spec": spec})
        services.await_answer(node, address, "/hostname", b"web")
        if turn:  # The first turn only warms up.
            yield f"one pod, create to an answer through its Service, {title}, s", monotonic() - began
        cluster.raw("DELETE", f"{path}/pods/web")
        cluster.await_empty(f"{path}/pods")


def whole(cluster: Cluster) -> Figures:
    """Counts the whole machine. Kubernetes gets kube-proxy, but no DNS server, although Skiff has both built in."""
    machine.keep_descendants()
    if leftovers := machine.overhead_processes():
        raise RuntimeError(f"an earlier cluster has left processes behind: {leftovers}")
    # A new network has none of the routes and rules of earlier clusters.
    enter_private_network()
    cluster.plane.start_api()
    cluster.plane.start_controllers()
    cluster.await_nodes(1)
    if isinstance(cluster.plane, Upstream):
        services.prepare_node(cluster.plane)

    running_pods = 0
    for count in MACHINE_PODS:
        if new_pods := count - running_pods:
            namespace = f"up-to-{count}"
            cluster.create_namespace(namespace)
            began = monotonic()
            cluster.create_deployment(namespace, new_pods, terminationGracePeriodSeconds=1)
            cluster.await_pods(namespace, "status.phase%3DRunning", new_pods)
            yield f"from {running_pods} to {count} pods Running, s", monotonic() - began
            running_pods = count

        sleep(MACHINE_SETTLE_SECONDS)
        cpu_percent = machine.idle_cpu_percent(MACHINE_IDLE_SECONDS)
        memory = machine.memory_mib_by_program()
        print(" " * 8, ", ".join(f"{program} {size:.0f}" for program, size in memory.items()), file=sys.stderr)
        yield f"whole machine with {count} pods: memory (PSS), MiB", sum(memory.values())
        yield f"whole machine with {count} pods: idle CPU, % of a core", cpu_percent


PARTS = {part.__name__: part for part in (idle, pods, deploy, running, service, whole)}
NODE_PROGRAMS = [*real_nodes.PROGRAMS, "dockerd", "kube-proxy", "nft"]
NEEDED_PROGRAMS = {"idle": ["h2load"], "running": NODE_PROGRAMS, "service": NODE_PROGRAMS, "whole": NODE_PROGRAMS}


def sides_of(part: str) -> list[type[ControlPlane]]:
    if part == "whole":
        return [docker_sides.SkiffUp, docker_sides.SkiffUpSharingShims, real_nodes.UpstreamWithKubelet]
    if part in ("running", "service"):
        return [docker_sides.SkiffInLabWithDocker, real_nodes.UpstreamWithKubelet]
    return [Skiff, Upstream]


def measure(part: str, side: type[ControlPlane]) -> Figures:
    plane = side(Path(tempfile.mkdtemp(prefix="skiff-beside-")), LOGS)
    try:
        yield from PARTS[part](Cluster(plane))
    finally:
        try:
            plane.stop()
        finally:
            remove_tree(plane.data)


def print_table(rows: dict[str, dict[str, list[float]]]) -> None:
    programs = [str(SKIFF), "kube-apiserver", "etcd", *filter(shutil.which, ["dockerd", "containerd", "runc"])]
    versions = [run(program, "--version").splitlines()[0] for program in programs]
    print(f"\n{'; '.join(versions)}; {os.cpu_count()} cores; medians where there are several values\n")
    print("| | Skiff | Kubernetes | Skiff is better by |\n|---|---|---|---|")
    for title, row in rows.items():
        for side, remark in ("skiff", ""), ("sharing", " (--pods-per-shim=8)"):
            if side in row and "upstream" in row:
                ours = statistics.median(row[side])
                theirs = statistics.median(row["upstream"])
                cells = " | ".join(f"{value:,.{0 if value >= 100 else 2}f}" for value in (ours, theirs))
                dividend, divisor = (ours, theirs) if title.endswith(RATE) else (theirs, ours)
                print(f"| {title}{remark} | {cells} | {dividend / divisor if divisor else float('inf'):.2f} × |")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=list(PARTS), default=list(PARTS))
    parts = parser.parse_args().parts
    for part, programs in NEEDED_PROGRAMS.items():
        if part in parts and (missing := [program for program in programs if not shutil.which(program)]):
            parser.error(f"the part {part} needs {', '.join(missing)}; install that, or choose other parts")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    if "whole" in parts:
        machine.use_copies_of_docker(LOGS / "bin")

    rows: dict[str, dict[str, list[float]]] = {}
    failures = []
    for turn, part in enumerate(parts):
        sides = sides_of(part)
        for side in sides[::-1] if turn % 2 else sides:
            try:
                for title, value in measure(part, side):
                    rows.setdefault(title, {}).setdefault(side.name, []).append(value)
                    print(f"{side.name:8} {title}: {value:.4g}", file=sys.stderr)
            except (AssertionError, RuntimeError, OSError, subprocess.TimeoutExpired, http.client.HTTPException) as error:
                failures.append(f"NOT MEASURED: {part} on {side.name}: {error} (logs: {LOGS})")
    print_table(rows)
    print(*failures, sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
