"""Generated nodes and pods under both schedulers: the points of each rule for each node, or the reasons why none fits.

Upstream's points come from its log, Skiff's from `pods/NAME/scheduling`. A tie may end either way, so after each
decision the pod is put on upstream's node in both clusters.
"""

import re
import time
from random import Random

from .answers import compare_objects
from .client import MERGE, Client
from .control_planes import Upstream, until
from .session import Session
from .values import Json, merged, pick

ROUNDS, PODS = 12, 25
# Skiff keeps the points of five nodes.
NODES = [f"scored-{letter}" for letter in "abcde"]
HOST, ZONE = "kubernetes.io/hostname", "topology.kubernetes.io/zone"
APPS = ["set", "served", "plain"]
IMAGES = {"small:1": 30 << 20, "large:latest": 900 << 20, "host:5000/huge:latest": 3000 << 20}
PREFERRED, REQUIRED = "preferredDuringSchedulingIgnoredDuringExecution", "requiredDuringSchedulingIgnoredDuringExecution"
# No request tells when a scheduler has seen nodes and Services. Pods reach it in order.
SETTLING_SECONDS = 3
AT_ONCE = {"gracePeriodSeconds": 0}


class UpstreamWithScores(Upstream):
    scheduler_flags = ("--vmodule=schedule_one=10",)


def run(session: Session) -> None:
    for seed in range(ROUNDS):
        if session.wants(namespace := f"scores-{seed}"):
            play(session, namespace, Random(seed))


def play(session: Session, namespace: str, random: Random) -> None:
    nodes, pods = [make_node(name, random) for name in NODES], f"/api/v1/namespaces/{namespace}/pods"
    sides = session.both(lambda client: (client, prepare(client, namespace, nodes)))
    time.sleep(SETTLING_SECONDS)
    has_scores = False
    for number in range(PODS):
        name, app = f"p{number}", random.choice(APPS)
        pod = {"metadata": {"name": name, "labels": {"app": app}}, "spec": make_spec(random)}
        outcomes, chosen = [], []
        for client, owners in sides:
            owned = merged(pod, {"metadata": {"ownerReferences": owners.get(app)}})
            create(client, pods, owned)
            node, outcome = decision(client, namespace, name)
            chosen.append(node)
            outcomes.append(outcome)
            client.ask("DELETE", f"{pods}/{name}", AT_ONCE)
            if chosen[0]:
                create(client, pods, merged(owned, {"metadata": {"name": f"{name}-bound"}, "spec": {"nodeName": chosen[0]}}))
        session.record("scores", "Pod", f"{namespace} {name}", compare_objects(*outcomes), [pod, nodes])
        has_scores |= len(outcomes[0].get("fitting", [])) > 1
    if not has_scores:
        raise RuntimeError(f"upstream has scored no pod of {namespace}; see kube-scheduler.log")
    for client, _ in sides:
        for path in (pods, "/api/v1/nodes"):
            client.ask("DELETE", path, AT_ONCE)


def create(client: Client, path: str, body: Json) -> Json:
    answer = client.ask("POST", path, body)
    if not answer.ok:
        raise RuntimeError(f"{client.plane.name} refuses {body}: {answer.summary()}")
    return answer.body


def prepare(client: Client, namespace: str, nodes: list[Json]) -> dict[str, Json]:
    """Creates the nodes, a Service and two owners. Returns the owner references by app."""
    client.ensure_namespace(namespace)
    for node in nodes:
        create(client, "/api/v1/nodes", node)
        # This removes the taint that new nodes get.
        client.ask("PATCH", f"/api/v1/nodes/{node['metadata']['name']}", {"spec": node["spec"]}, MERGE)
    spec = {"selector": {"app": "served"}, "clusterIP": "None"}
    service = create(client, f"/api/v1/namespaces/{namespace}/services", {"metadata": {"name": "served"}, "spec": spec})
    # A set that is being deleted leaves its pods alone.
    sets = f"/apis/apps/v1/namespaces/{namespace}/replicasets"
    template = {"metadata": {"labels": {"app": "set"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": "set"}}, "template": template}
    replica_set = create(client, sets, {"metadata": {"name": "set", "finalizers": ["example.com/keep"]}, "spec": spec})
    client.ask("DELETE", f"{sets}/set")
    return {
        app: [{"controller": True} | {key: (owner | owner["metadata"])[key] for key in ("apiVersion", "kind", "name", "uid")}]
        for app, owner in (("set", replica_set), ("plain", service))
    }


def decision(client: Client, namespace: str, name: str) -> tuple[str | None, Json]:
    """Waits for the scheduler. Returns the pod's node, and what is compared."""
    path = f"/api/v1/namespaces/{namespace}/pods/{name}"
    condition = until(f"a decision on {path}", lambda: pick(client.get(path), "status.conditions.PodScheduled"), 0.03)
    if condition["status"] != "True":
        # Only Skiff names the taint (docs/reference/nodes.md#scheduling).
        return None, {"refusal": condition["message"].partition(". ")[0].replace("taint {kept: }", "taint(s)")}
    if isinstance(client.plane, Upstream):
        log = (client.plane.logs / "kube-scheduler.log").read_text()
        points = re.findall(f'pod="{namespace}/{name}" plugin="(.*)" node="(.*)" score=(.*)', log)
    else:
        ranking = client.get(f"{path}/scheduling")["ranking"]
        points = [(p["plugin"], node["name"], p["points"] * p["weight"]) for node in ranking for p in node["points"]]
    node = client.get(path)["spec"]["nodeName"]
    # Upstream scores no single node, and leaves out rules that have nothing to say.
    fitting = sorted({node, *(scored for _, scored, _ in points)})
    given = {f"{rule}.{scored}": int(score) for rule, scored, score in points if int(score) and fitting != [node]}
    totals = {one: sum(int(score) for _, scored, score in points if scored == one) for one in fitting}
    return node, {"fitting": fitting, "chose the best": totals[node] == max(totals.values())} | given


def some(random: Random, chance: float, members: dict[str, Json]) -> dict[str, Json]:
    return {key: value for key, value in members.items() if random.random() < chance}


def make_node(name: str, random: Random) -> Json:
    room = {"cpu": random.choice("248"), "memory": random.choice(["3Gi", "8Gi", "16Gi"]), "pods": "9"}
    taints = some(random, 0.15, {"old": "PreferNoSchedule", "slow": "PreferNoSchedule", "kept": "NoSchedule"})
    labels = some(random, 0.8, {ZONE: random.choice("xyz"), "size": random.choice("123")})
    return {
        "metadata": {"name": name, "labels": labels | {HOST: name}},
        "spec": {"taints": [{"key": key, "effect": effect} for key, effect in taints.items()]},
        "status": {
            "capacity": room,
            "conditions": [{"type": "Ready", "status": "True"}],
            "images": [{"names": [image], "sizeBytes": size} for image, size in some(random, 0.5, IMAGES).items()],
        },
    }


def make_spec(random: Random) -> Json:
    def container(name: str) -> Json:
        requests = {"cpu": random.choice(["0", "50m", "300m", "1"]), "memory": random.choice(["0", "64Mi", "700Mi", "2Gi"])}
        image = random.choice(list(IMAGES)).removesuffix(":latest")
        return {"name": name, "image": image, "resources": {"requests": some(random, 0.5, requests)}}

    def nodes() -> Json:
        return {"matchExpressions": [{"key": "size", "operator": random.choice(["In", "NotIn", "Gt", "Lt"]), "values": ["2"]}]}

    def pods(key: str = "") -> Json:
        selector = {"matchLabels": some(random, 0.9, {"app": random.choice(APPS)})}
        return {"labelSelector": selector, "topologyKey": key or random.choice([HOST, ZONE])}

    def affinity(required: Json, member: str, preferred: list[Json]) -> Json:
        weighted = [{"weight": random.randint(1, 100), member: term} for term in preferred]
        return some(random, 0.08, {REQUIRED: required}) | some(random, 0.2, {PREFERRED: weighted})

    def spread(key: str) -> Json:
        options = {"nodeAffinityPolicy": "Ignore", "nodeTaintsPolicy": "Honor", "whenUnsatisfiable": "DoNotSchedule"}
        return pods(key) | {"maxSkew": random.randint(1, 3), "whenUnsatisfiable": "ScheduleAnyway"} | some(random, 0.3, options)

    first = container("a") | some(random, 0.1, {"ports": [{"containerPort": 80, "hostPort": 80}]})
    return {
        "containers": [first, container("b")][: random.randint(1, 2)],
        "affinity": {
            "nodeAffinity": affinity({"nodeSelectorTerms": [nodes()]}, "preference", [nodes(), nodes()]),
            "podAffinity": affinity([pods()], "podAffinityTerm", [pods()]),
            "podAntiAffinity": affinity([pods(HOST)], "podAffinityTerm", [pods()]),
        },
    } | some(random, 0.3, {
        "initContainers": [container("i") | some(random, 0.5, {"restartPolicy": "Always"})],
        "tolerations": [{"key": random.choice(["old", "kept"]), "operator": "Exists"}],
        "topologySpreadConstraints": [spread(key) for key in random.sample([HOST, ZONE], random.randint(1, 2))],
    })
