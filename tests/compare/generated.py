"""Generated cases: the objects of seeds.yaml with one change each, sent as dry runs."""

import json
import re

import yaml

from .answers import compare
from .changes import Change, Schemas, dotted
from .client import JSON_PATCH, PROTOBUF, Client, collection
from .control_planes import until
from .session import Session, in_parallel
from .values import HERE, Json, Loader, holds

NAMESPACE = "compare-seeds"
# Metadata and pod specs are the same in all kinds, and have seeds of their own.
SHARED = re.compile(
    r"^metadata\.(?!name$)|[tT]emplate\.metadata\.(?!labels|annotations|name$)"
    r"|template\.spec\.(?!restartPolicy|activeDeadline|(ephemeralContainers|nodeSelector|containers(\[\](\.image)?)?)$)"
)
ZEROS = (0, "", {}, [{}], [""])
# Updates leave out the values that only try a field's syntax once more.
MALFORMED = ("Bad_Name!", "a.b/c", "../x", "x" * 64, "lots", 100001, [""], ["Bad_Name!"])
# The controllers' last writes to a stored seed, which the updates wait for.
OBSERVED = {"status.observedGeneration": 1}
SETTLED = {
    "CustomResourceDefinition": {"status.conditions.Established.status": "True"},
    "DaemonSet": OBSERVED,
    "Deployment": {"status.conditions.Progressing.reason": "NewReplicaSetAvailable"},
    "HorizontalPodAutoscaler": {"status.conditions": "*"},
    "Job": {"status.uncountedTerminatedPods": {}},
    "Node": {"spec.taints.1.key": "node.kubernetes.io/unschedulable", "spec.taints.2": None},
    "PersistentVolume": {"status.phase": "Available"},
    "Pod": {"status.conditions": "*"},
    "PodDisruptionBudget": OBSERVED,
    "ReplicaSet": OBSERVED,
    "ReplicationController": OBSERVED,
    "ResourceQuota": {"status.used": "*"},
    "StatefulSet": OBSERVED,
    "ValidatingAdmissionPolicy": OBSERVED,
}


class Seed:
    def __init__(self, session: Session, schemas: Schemas, entry: Json) -> None:
        self.entry, self.kind = entry, entry["kind"]
        self.object = {key: value for key, value in entry.items() if key[0] != "_" and key != "status"}
        self.name = f"{self.kind}/{entry['metadata']['name']}"
        self.schemas = schemas
        resource = next(r for r in session.upstream.built_in if all(r[k] == entry[k] for k in ("apiVersion", "kind")))
        self.collection = collection(resource, NAMESPACE)
        self.path = f"{self.collection}/{entry['metadata']['name']}"

    def await_controllers(self, client: Client) -> None:
        fields = self.entry.get("_settled", SETTLED.get(self.kind, {}))
        until(f"{fields} in {self.name} of {client.plane.name}", lambda: holds(client.get(self.path), fields))

    def changes(self, of_status: bool = False) -> list[Change]:
        def skips(place: str) -> bool:
            return bool(
                place in ("apiVersion", "kind")
                or (place.split(".")[0] == "status") != of_status
                or (SHARED.search(place) and not self.entry.get("_metadata"))
                or re.search(self.entry.get("_skip", "^$"), place)
            )

        only = "" if of_status else self.entry.get("_only", "")
        every = self.schemas.changes(self.schemas.of(self.entry), self.entry, (), skips)
        return list({json.dumps(change): change for change in every if re.search(only, dotted(change.place))}.values())


def seeds(session: Session) -> list[Seed]:
    session.both(lambda client: client.ensure_namespace(NAMESPACE))
    schemas = Schemas(session.upstream.schemas(session.upstream.versions))
    every = [Seed(session, schemas, entry) for entry in yaml.load_all((HERE / "seeds.yaml").read_text(), Loader)]
    return [seed for seed in every if session.wants(seed.name)]


def create(session: Session) -> None:
    def try_seed(seed: Seed) -> None:
        path = seed.collection + "?dryRun=All"
        answer = session.send("create", seed.kind, f"{seed.name} as it is", "POST", path, seed.object)
        if not answer.ok:
            raise RuntimeError(f"upstream refuses {seed.name} of seeds.yaml: {answer.summary()}")
        for change in seed.changes():
            session.send("create", seed.kind, f"{seed.name} {change}", "POST", path, change.applied_to(seed.object))

    in_parallel(try_seed, seeds(session))


def protobuf(session: Session) -> None:
    """Sends zero values as Go clients do. Upstream encodes each object, and both decode it."""

    def try_change(seed: Seed, change: Change) -> None:
        path, document = seed.collection + "?dryRun=All", change.applied_to(seed.object)
        encoded = session.upstream.ask("POST", path, document, headers={"Accept": PROTOBUF})
        if encoded.ok:
            answers = session.both(lambda client: client.ask("POST", path, encoded.data, PROTOBUF))
            session.record("protobuf", seed.kind, f"{seed.name} {change}", compare(*answers), ["POST", path, document])

    # An encoded Service holds the addresses of its dry run, and a Job its uid; neither can be created again.
    usable = [seed for seed in seeds(session) if seed.kind not in ("Service", "Job")]
    cases = [(seed, change) for seed in usable for change in seed.changes() if change.value in ZEROS]
    in_parallel(lambda case: try_change(*case), cases)


def update(session: Session) -> None:
    def patch(seed: Seed, name: Change | str, subresource: str, change: Change) -> None:
        path = f"{seed.path}{subresource}?dryRun=All"
        session.send("update", seed.kind, f"{seed.name} {name}", "PATCH", path, change.as_json_patch(), JSON_PATCH)

    def try_seed(seed: Seed) -> None:
        for change in seed.changes():
            if change.place != ("metadata", "name") and change.value not in MALFORMED:
                patch(seed, change, "", change)
        if "status" in seed.entry:
            patch(seed, "status as it is", "/status", Change(("status",), seed.entry["status"]))
            for change in seed.changes(of_status=True):
                patch(seed, change, "/status", Change(("status",), change.applied_to(seed.entry).get("status", {})))

    stored = [seed for seed in seeds(session) if not seed.entry.get("_dry")]
    for seed in stored:
        body = seed.object | seed.entry.get("_stored", {})
        session.send("update", seed.kind, f"{seed.name} stored", "POST", seed.collection, body)
    for seed in stored:
        session.both(seed.await_controllers)
    in_parallel(try_seed, stored)
