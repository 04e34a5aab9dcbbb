"""A small API client that sends requests exactly as they are given."""

import http.client
import json
import threading
import time

from .answers import Answer
from .control_planes import ControlPlane, until
from .values import Json, pick

JSON = "application/json"
JSON_PATCH = "application/json-patch+json"
MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"
APPLY = "application/apply-patch+yaml"
PROTOBUF = "application/vnd.kubernetes.protobuf"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def prefix(api_version: str) -> str:
    return "/api/v1" if api_version == "v1" else f"/apis/{api_version}"


def collection(resource: Json, namespace: str) -> str:
    scope = f"/namespaces/{namespace}" if resource["namespaced"] else ""
    return f"{prefix(resource['apiVersion'])}{scope}/{resource['name']}"


class Client:
    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.thread = threading.local()
        groups = self.get("/apis")["groups"]
        # The API versions and resources of the new cluster, preferred versions first.
        self.versions = ["v1"] + [version["groupVersion"] for group in groups for version in group["versions"]]
        self.built_in = [resource for version in self.versions for resource in self.resources(version)]

    def ask(self, method: str, path: str, body: Json = None, media: str = JSON, headers: Json = None) -> Answer:
        """Sends text and bytes unchanged, other bodies as JSON. A connection that breaks twice gives code 0."""
        if body is not None and not isinstance(body, bytes):
            body = (body if isinstance(body, str) else json.dumps(body, ensure_ascii=False, separators=(",", ":"))).encode()
        content = {"Content-Type": media} if body is not None and media else {}
        headers = {"User-Agent": "compare", "Accept": JSON} | content | (headers or {})
        broken = 0
        while broken < 2:
            connection = vars(self.thread).pop("connection", None) or self.plane.connect()
            try:
                connection.request(method, path, body, headers)
                response = connection.getresponse()
                data = response.read()
            except (OSError, http.client.HTTPException):
                self.plane.check_alive()
                broken += 1
                continue
            self.thread.connection = connection
            if response.status == 429 and b"storage is (re)initializing" in data:
                time.sleep(0.5)
                continue
            received = {name.lower(): value for name, value in response.getheaders()}
            return Answer(response.status, data, response.headers.get_all("Warning") or [], received)
        return Answer(0, b"the server closed the connection", [])

    def get(self, path: str) -> Json:
        return self.ask("GET", path).body

    def has(self, path: str) -> bool:
        return self.ask("GET", path).ok

    def resources(self, api_version: str) -> list[Json]:
        """Returns the discovery entries of one API version, subresources included."""
        entries = pick(self.get(prefix(api_version)), "resources") or []
        return [entry | {"apiVersion": api_version} for entry in entries]

    def schemas(self, versions: list[str]) -> dict[str, Json]:
        """Returns the OpenAPI v3 schemas of these API versions."""
        found: dict[str, Json] = {}
        for version in versions:
            found |= pick(self.get("/openapi/v3" + prefix(version)), "components.schemas") or {}
        return found

    def ensure_namespace(self, name: str) -> None:
        self.ask("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        for default in ("serviceaccounts/default", "configmaps/kube-root-ca.crt"):
            path = f"/api/v1/namespaces/{name}/{default}"
            until(f"{path} of {self.plane.name}", lambda path=path: self.has(path))

    def await_definition(self, name: str) -> None:
        """Waits until discovery lists the kind of a definition, unless the definition or its names were refused."""

        def is_settled() -> bool:
            answer = self.ask("GET", f"{DEFINITIONS}/{name}")
            if not answer.ok or pick(answer.body, "status.conditions.NamesAccepted.status") == "False":
                return True
            spec = answer.body["spec"]
            served = [self.resources(f"{spec['group']}/{v['name']}") for v in spec["versions"] if v.get("served")]
            return all(any(entry["name"] == spec["names"]["plural"] for entry in entries) for entries in served)

        until(f"the definition {name} in {self.plane.name}", is_settled, 0.5)
