"""Skiff's metrics API beside the answers that metrics_api.yaml states for metrics-server."""

from . import metrics_agent
from .answers import compare_objects, masked
from .client import JSON, MERGE, Client
from .session import Session
from .values import HERE, Json, load, merged, pick

NAME = "metrics-api"
API = "/apis/metrics.k8s.io/v1beta1"


def run(session: Session) -> None:
    setting = load(HERE / "metrics_api.yaml")
    client = session.skiff
    pod_stats = [create_pod(client, pod) for pod in setting["pods"]]
    summary = {"node": setting["node stats"], "pods": pod_stats}
    with metrics_agent.serving(client.plane.data, list(setting["nodes"]), summary) as port:
        for name, ready in setting["nodes"].items():
            create_node(client, name, ready, port)
        for case in setting["cases"]:
            check(session, case)
    for name in setting["nodes"]:
        client.ask("DELETE", f"/api/v1/nodes/{name}")


def create_node(client: Client, name: str, ready: str, port: int) -> None:
    status = {
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
        "conditions": [{"type": "Ready", "status": ready}],
    }
    metadata = {"name": name, "labels": {"scene": NAME}}
    spec = {"unschedulable": True}
    write(client, "POST", "/api/v1/nodes", {"metadata": metadata, "spec": spec, "status": status})


def create_pod(client: Client, pod: Json) -> Json:
    """Creates a pod in its phase, and returns its part of the node's summary."""
    namespace = pod["namespace"]
    client.ensure_namespace(namespace)
    collection = f"/api/v1/namespaces/{namespace}/pods"
    metadata = {"name": pod["name"], "labels": {"scene": NAME, "app": pod["name"]}, "annotations": {"a": "b"}}
    spec = {"nodeName": pod["node"], "containers": [{"name": "c", "image": "app:1"}]}
    created = write(client, "POST", collection, {"metadata": metadata, "spec": spec})
    write(client, "PATCH", f"{collection}/{pod['name']}/status", {"status": {"phase": pod["phase"]}})
    return merged(pod["stats"], {"podRef": {"uid": created["metadata"]["uid"]}})


def write(client: Client, method: str, path: str, body: Json) -> Json:
    answer = client.ask(method, path, body, MERGE if method == "PATCH" else JSON)
    if not answer.ok:
        raise RuntimeError(f"Skiff refuses {method} {path}: {answer.summary()}")
    return answer.body


def check(session: Session, case: Json) -> None:
    method, path = case["request"].split(" ")
    accept = case.get("accept", JSON)
    answer = session.skiff.ask(method, API + path.rstrip("/"), headers={"Accept": accept})
    received = {"code": answer.code}
    for place in case["answer"]:
        received[place] = pick_each(answer.body, place)
    expected = {"code": case.get("code", 200)} | case["answer"]
    found = compare_objects(expected, masked(received))
    session.record("sequences", "metrics", f"{NAME}: {case['request']} as {accept}", found)


def pick_each(body: Json, place: str) -> Json:
    """Like `pick`, but `.` is the whole body, and `items[].name` is the list of all items' names."""
    if place == ".":
        return body
    list_path, separator, item_path = place.partition("[].")
    if not separator:
        return pick(body, place)
    return [pick(item, item_path) for item in pick(body, list_path) or []]
