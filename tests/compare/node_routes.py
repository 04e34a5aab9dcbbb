"""The HTTP routes of Skiff's agent beside those of a kubelet, as monitoring tools request them through the API server.

Two nodes never measure the same figures. So this part compares what does not depend on the measurement: status codes,
content types and redirects, the names and types of fields, the names, types and labels of metrics, and listings.
"""

import re
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import urljoin

from .answers import Difference, masked
from .client import Client
from .control_planes import until
from .real_nodes import await_kubelet
from .real_pods import for_real_node
from .session import Session
from .steps import Actor, Step
from .values import Json, diff, pick

PART = "node"
NAMESPACE = "measured"
POD = {
    "spec": {
        "volumes": [{"name": "scratch", "emptyDir": {}}],
        "containers": [{
            "sh": "echo ahoy | tee /file /scratch/file; sleep 9999",
            "resources": {"limits": {"memory": "64Mi"}},
            "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
        }],
    }
}
# Of these paths, only the status code, the content type and the target of a redirect are compared.
SPELLINGS = [
    "stats/summary", "stats/summary/", "stats/nothing",
    "metrics", "metrics/", "metrics/resource", "metrics/resource/", "metrics/cadvisor", "metrics/cadvisor/",
    "metrics/probes", "metrics/probes/", "metrics/slis", "metrics/slis/",
    "logs", "logs?a=b", "logs/", "logs/?query=kubelet", "logs/?tailLines=1", "logs/pods", "logs/pods?a=b", "logs/nothing",
    "pods", "pods/", "runningpods", "runningpods/", "configz", "configz/",
    "healthz", "healthz/", "healthz?verbose=true", "healthz/ping", "healthz/log", "healthz/syncloop",
    f"containerLogs/{NAMESPACE}/a/c", f"containerLogs/{NAMESPACE}/a/c/",
]
SUMMARY_QUERIES = ["", "?only_cpu_and_memory=true", "?only_cpu_and_memory=false", "?only_cpu_and_memory=1"]


class Reply(NamedTuple):
    code: int
    headers: dict[str, str]
    text: str


class Node:
    """The only node of a cluster, with the pod that this part measures."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.proxy = f"/api/v1/nodes/{client.get('/api/v1/nodes')['items'][0]['metadata']['name']}/proxy/"
        answer = Actor(client, NAMESPACE, {}).perform(for_real_node(Step("create", "pods/a", POD, {})))
        if not answer.ok:
            raise RuntimeError(f"{client.plane.name} refuses the pod to measure: {answer.summary()}")
        self.pod_log_dir = f"logs/pods/{NAMESPACE}_a_{answer.body['metadata']['uid']}/"

    def request(self, path: str, headers: dict[str, str] | None = None) -> Reply:
        connection = self.client.plane.connect()
        connection.request("GET", self.proxy + path, headers=headers or {})
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        return Reply(response.status, {name.lower(): value for name, value in response.getheaders()}, text)

    def summary(self, query: str = "") -> Json:
        """Returns `/stats/summary`, with the measured pod under `pod`."""
        summary = self.client.get(f"{self.proxy}stats/summary{query}")
        pods = [pod for pod in pick(summary, "pods") or [] if pod["podRef"]["namespace"] == NAMESPACE]
        return {"node": pick(summary, "node"), "pod": pods[0] if pods else None}

    def has_measured_everything(self) -> bool:
        """A kubelet measures in the background, so some figures appear only after a minute or two."""
        pod = self.summary()["pod"]
        late_figures = ["volume.1", "network.rxBytes", "cpu.usageNanoCores", "containers.0.cpu.usageNanoCores",
                        "containers.0.rootfs.inodesUsed", "containers.0.memory.rssBytes"]
        return all(pick(pod, path) is not None for path in late_figures)


def run(session: Session) -> None:
    if not session.wants(PART):
        return
    await_kubelet(session.upstream)
    nodes = session.both(Node)
    for node in nodes:
        until(f"the measurements of {node.client.plane.name}", node.has_measured_everything, 2)

    def compare(name: str, describe: Callable[..., Json], *arguments: str) -> None:
        upstream, skiff = (describe(node, *arguments) for node in nodes)
        found = [Difference("object", *place) for place in diff(upstream, skiff)]
        session.record(PART, "Node", " ".join([name, *arguments]).strip(), found)

    for path in SPELLINGS:
        compare("route", describe_route, path)
    for query in SUMMARY_QUERIES:
        compare("summary", describe_summary, query)
    compare("metrics", describe_metrics, "metrics/resource")
    compare("listing of /logs/", describe_root_listing)
    compare("listings of a pod", describe_pod_listings)
    compare("log file", describe_log_file)
    compare("part of a log file", describe_partial_log_file)


def describe_route(node: Node, path: str) -> Json:
    reply = node.request(path)
    description: dict[str, Json] = {"code": reply.code}
    if reply.code == 200:
        # Of the parameters of a content type, only `version` matters to a client.
        media_type, *parameters = reply.headers.get("content-type", "").split("; ")
        description["type"] = [media_type, *(parameter for parameter in parameters if parameter.startswith("version="))]
    if "location" in reply.headers:
        target = urljoin(node.proxy + path, reply.headers["location"])
        description["location"] = target.partition("/proxy/")[2]
    return description


def describe_summary(node: Node, query: str) -> Json:
    return shape(node.summary(query))


def shape(value: Json) -> Json:
    """Replaces each figure by the name of its type, and each list by an object whose keys are the items' names."""
    if isinstance(value, dict):
        return {key: shape(member) for key, member in value.items()}
    if isinstance(value, list):
        return {masked(item["name"]): shape(item) for item in value}
    return type(value).__name__


def describe_metrics(node: Node, path: str) -> Json:
    """Returns the type of each metric, its labels, and whether its samples have a time."""
    types = {}
    metrics = {}
    for line in node.request(path).text.splitlines():
        if declaration := re.fullmatch(r"# TYPE (\w+) (\w+)", line):
            types[declaration[1]] = declaration[2]
        elif sample := re.fullmatch(r"(\w+)(\{.*\})? \S+( \d+)?", line):
            name, labels, time = sample.groups()
            metrics[name] = {"type": types[name], "labels": re.findall(r'(\w+)="', labels or ""), "has time": bool(time)}
    return metrics


def describe_root_listing(node: Node) -> Json:
    """Returns the lines of `/logs/`, without the links to the machine's own logs."""
    lines = node.request("logs/").text.splitlines()
    return [line for line in lines if not line.startswith("<a ") or re.search('"(pods|containers)/"', line)]


def describe_pod_listings(node: Node) -> Json:
    return {"pod": node.request(node.pod_log_dir).text, "container": node.request(f"{node.pod_log_dir}c/").text}


def describe_log_file(node: Node) -> Json:
    link = re.findall(f'href="(a_{NAMESPACE}_c-[^"]*)"', node.request("logs/containers/").text)
    paths = {"pods": f"{node.pod_log_dir}c/0.log", "containers": f"logs/containers/{''.join(link)}"}
    replies = {directory: node.request(path) for directory, path in paths.items()}
    return {directory: {"code": reply.code, "has the line": "ahoy" in reply.text} for directory, reply in replies.items()}


def describe_partial_log_file(node: Node) -> Json:
    return {"code": node.request(f"{node.pod_log_dir}c/0.log", {"Range": "bytes=0-9"}).code}
