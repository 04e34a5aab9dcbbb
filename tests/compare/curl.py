"""The API's answers as curl receives them: their headers, and the layout of their bytes."""

import json
from collections.abc import Iterator
from typing import NamedTuple

from .answers import Answer, Difference, compare_objects
from .client import MERGE, Client
from .session import Session
from .steps import Actor, parse
from .values import Json

NAME = "curl"
USER_AGENTS = ["curl/8.5.0", "Wget/1.21.4", "Mozilla/5.0 (X11; Linux x86_64)", "kubectl/v1.35.0"]
COMPARED_HEADERS = ["content-type", "cache-control"]
CORE = f"/api/v1/namespaces/{NAME}"
APPS = f"/apis/apps/v1/namespaces/{NAME}"
THINGS = f"/apis/{NAME}.example/v1/namespaces/{NAME}/things"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
METADATA = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
BROWSER = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"

CONTAINER = {
    "name": "c",
    "image": "app:1",
    "command": ["sleep", "1"],
    "ports": [{"name": "http", "containerPort": 80}],
    "env": [{"name": "A", "value": "b"}],
    "resources": {"requests": {"cpu": "1m"}, "limits": {"cpu": "1"}},
    "readinessProbe": {"httpGet": {"path": "/", "port": 80}},
}
# The objects that the requests read, as steps of a sequence.
OBJECTS: list[Json] = [
    "create customresourcedefinitions",
    {"create things/a": {"spec": {"size": 1}}},
    {"create secrets/a": {"stringData": {"b": "1", "a": "2"}}},
    {"create configmaps/html": {"data": {"page": "<b>tea & café</b>"}}},
    {"create pods/a": {"spec": {"schedulerName": "none", "containers": [CONTAINER]}}},
    {"create deployments/a": {"spec": {"replicas": 0}}},
    "create services/a",
    "create cronjobs/a",
    "create nodes/curl",
]


class Request(NamedTuple):
    path: str
    accept: str = "*/*"
    method: str = "GET"
    body: Json = None


REQUESTS = [
    # Objects and lists.
    *(Request(f"{CORE}/{target}") for target in ["pods", "pods/a", "pods/a/status", "services/a", "configmaps/html"]),
    *(Request(f"{APPS}/{target}") for target in ["deployments", "deployments/a/scale", "daemonsets"]),
    *(Request(path) for path in [CORE, "/api/v1/nodes/curl", THINGS, f"{THINGS}/a"]),
    Request(f"/apis/batch/v1/namespaces/{NAME}/cronjobs/a"),
    Request(f"{CORE}/configmaps?limit=1"),
    # Other forms of one object.
    *(Request(f"{CORE}/secrets/a?pretty={value}") for value in ["true", "1", "false", "0"]),
    *(Request(f"{CORE}/secrets/a", accept) for accept in [TABLE, METADATA, BROWSER, "application/yaml"]),
    Request(f"{CORE}/secrets/a", "application/json;pretty=1"),
    Request(f"{CORE}/secrets", TABLE),
    # Writes.
    Request(f"{CORE}/secrets?dryRun=All", method="POST", body={"metadata": {"name": "b"}}),
    Request(f"{CORE}/secrets/a?dryRun=All", method="PATCH", body={"metadata": {"labels": {"a": "b"}}}),
    Request(f"{CORE}/secrets/a?dryRun=All", method="DELETE"),
    Request(f"{CORE}/serviceaccounts/default/token", method="POST", body={"spec": {}}),
    Request("/apis/authentication.k8s.io/v1/selfsubjectreviews", method="POST", body={}),
    # Errors.
    *(Request(f"{CORE}/{target}") for target in ["secrets/missing", "nothings", "secrets?labelSelector=!!"]),
    Request(f"{CORE}/secrets?dryRun=All", method="POST", body={"metadata": {"name": "Bad Name"}}),
    Request(f"{CORE}/secrets?dryRun=All", method="POST", body={"metadata": {"name": "a"}}),
    Request(f"{CORE}/secrets", method="PUT", body={}),
    Request(f"{CORE}/secrets/a", "text/html"),
    Request("/nothing"),
    # Discovery, and the other paths without objects.
    *(Request(path) for path in ["/", "/version", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1"]),
    *(Request(path) for path in ["/healthz", "/readyz", "/openapi/v3", "/openid/v1/jwks"]),
    Request("/.well-known/openid-configuration"),
    Request("/api", DISCOVERY),
    Request(f"{CORE}/secrets?watch=1&timeoutSeconds=1&pretty=true"),
]


def run(session: Session) -> None:
    session.both(create_objects)
    for request in REQUESTS:
        for user_agent in USER_AGENTS:
            upstream = send(session.upstream, request, user_agent)
            skiff = send(session.skiff, request, user_agent)
            found = compare_objects(describe(upstream), describe(skiff))
            if is_indented(upstream) and is_indented(skiff):
                found += compare_key_order(upstream.body, skiff.body)
            name = f"{NAME}: {request.method} {request.path} as {request.accept} by {user_agent}"
            session.record("sequences", "curl", name, found, request.body)


def create_objects(client: Client) -> None:
    actor = Actor(client, NAME, {})
    for entry in OBJECTS:
        for step in parse(entry):
            answer = actor.perform(step)
            if not answer.ok:
                raise RuntimeError(f"{client.plane.name} refuses the step `{step}`: {answer.summary()}")


def send(client: Client, request: Request, user_agent: str) -> Answer:
    media = MERGE if request.method == "PATCH" else "application/json"
    headers = {"User-Agent": user_agent, "Accept": request.accept}
    return client.ask(request.method, request.path, request.body, media, headers)


def describe(answer: Answer) -> Json:
    """Returns what a person notices about an answer, apart from its content."""
    description: dict[str, Json] = {name: answer.headers.get(name) for name in COMPARED_HEADERS}
    description["code"] = answer.code
    description["indented"] = is_indented(answer)
    description["final newline"] = answer.data.endswith(b"\n")
    description["escapes HTML"] = b"\\u003c" in answer.data
    description["escapes letters"] = b"\\u00e9" in answer.data
    return description


def is_indented(answer: Answer) -> bool:
    """Whether the answer has exactly the lines of a document that is indented by two spaces for each level."""
    if not isinstance(answer.body, dict):
        return False
    expected = json.dumps(answer.body, indent=2).splitlines()
    received = answer.data.decode().splitlines()
    return indentations(received) == indentations(expected)


def indentations(lines: list[str]) -> list[int]:
    return [len(line) - len(line.lstrip()) for line in lines]


def compare_key_order(upstream: Json, skiff: Json, path: str = "") -> Iterator[Difference]:
    """Yields each JSON object in which the keys that both answers have stand in another order."""
    if isinstance(upstream, list) and isinstance(skiff, list):
        for upstream_item, skiff_item in zip(upstream, skiff):
            yield from compare_key_order(upstream_item, skiff_item, path + "[]")
    if isinstance(upstream, dict) and isinstance(skiff, dict):
        upstream_order = [key for key in upstream if key in skiff]
        skiff_order = [key for key in skiff if key in upstream]
        if upstream_order != skiff_order:
            yield Difference("object", f"order of {path or '.'}", upstream_order, skiff_order)
        for key in upstream_order:
            yield from compare_key_order(upstream[key], skiff[key], f"{path}.{key}")
