"""Reads and performs the steps of sequences and scenes. README.md describes their format."""

import base64
import json
import re
from contextlib import suppress
from typing import NamedTuple

from harness.waiting import TimedOut, eventually

from . import certificates
from .answers import Answer
from .client import (
    APPLY,
    DEFINITIONS,
    JSON,
    JSON_PATCH,
    MERGE,
    STRATEGIC,
    Client,
    collection,
)
from .session import Session
from .values import HERE, Json, holds, load, merged, pick

VERBS = {
    "get": ("GET", JSON),
    "create": ("POST", JSON),
    "try": ("POST", JSON),
    "post": ("POST", JSON),
    "put": ("PUT", JSON),
    "delete": ("DELETE", JSON),
    "json": ("PATCH", JSON_PATCH),
    "merge": ("PATCH", MERGE),
    "strategic": ("PATCH", STRATEGIC),
    "apply": ("PATCH", APPLY),
    "watch": ("GET", JSON),
}
OPTIONS = {"each", "type", "accept", "as", "save", "until", "only"}
TEMPLATES = load(HERE / "templates.yaml")
PATIENCE_SECONDS = 45


class Step(NamedTuple):
    verb: str
    target: str
    body: Json
    options: dict[str, Json]

    def __str__(self) -> str:
        detail = self.options.get("each", self.body)
        return f"{self.verb} {self.target}" + ("" if detail is None else f" {json.dumps(detail)[:160]}")


def read_scripts(session: Session, directory: str) -> list[tuple[str, list[Step]]]:
    scripts = [script for file in sorted((HERE / directory).glob("*.yaml")) for script in load(file).items()]
    return [(name, [step for entry in entries for step in parse(entry)]) for name, entries in scripts if session.wants(name)]


def parse(entry: Json) -> list[Step]:
    (head, body), *rest = ({entry: None} if isinstance(entry, str) else entry).items()
    verb, _, target = head.partition(" ")
    options = dict(rest)
    if unknown := options.keys() - OPTIONS:
        raise RuntimeError(f"the step `{head}` has the unknown options {unknown}; known are {OPTIONS}")
    if "each" not in options:
        return [Step(verb, target, body, options)]
    template = [verb, target, body, options | {"each": "$each"}]
    return [Step(*substitute(template, {"each": item})) for item in options["each"]]


def substitute(value: Json, variables: dict[str, Json]) -> Json:
    """Replaces known variables. One that is a whole string keeps its type."""
    if isinstance(value, dict):
        return {substitute(key, variables): substitute(member, variables) for key, member in value.items()}
    if isinstance(value, list):
        return [substitute(item, variables) for item in value]
    if not isinstance(value, str):
        return value
    if value.startswith("$") and value[1:] in variables:
        return variables[value[1:]]
    return re.sub(r"\$([a-z]+)", lambda match: str(variables.get(match[1], match[0])), value)


class Actor:
    """Performs one script in one cluster, in the namespace that has the script's name."""

    def __init__(self, client: Client, namespace: str, variables: dict[str, Json]) -> None:
        self.client, self.namespace = client, namespace
        self.variables = variables | {"ns": namespace}
        self.resources = {entry["name"]: entry for entry in reversed(client.built_in)}
        self.resources["things"] = {
            "name": "things", "kind": "Thing", "namespaced": True, "apiVersion": f"{namespace}.example/v1",
        }
        client.ensure_namespace(namespace)

    def kind(self, step: Step) -> str:
        plurals = [word for word in re.split("[/?]", step.target) if word in self.resources]
        return self.resources[plurals[-1]]["kind"] if plurals else "other"

    def path(self, target: str) -> str:
        target = substitute(target, self.variables).replace(" ", "%20")
        plural = re.split("[/?]", target)[0]
        return collection(self.resources[plural], self.namespace) + target.removeprefix(plural) if plural else target

    def perform(self, step: Step) -> Answer:
        answer = self.send_until_awaited(step)
        for name, path in step.options.get("save", {}).items():
            value = pick(answer.body, path)
            is_encoded = value and path.startswith("data.") and self.kind(step) == "Secret"
            self.variables[name] = base64.b64decode(value).decode() if is_encoded else value
        if step.verb == "create" and answer.ok and self.path(step.target).startswith(DEFINITIONS):
            self.client.await_definition(answer.body["metadata"]["name"])
        return answer

    def send_until_awaited(self, step: Step) -> Answer:
        """Returns the last answer. If that is not the awaited answer, the comparison shows it."""
        answers = []

        def has_awaited_answer() -> bool:
            answers.append(self.send(step))
            return is_awaited(answers[-1], step.options.get("until"))

        with suppress(TimedOut):
            eventually(f"the answer to `{step}`", has_awaited_answer, seconds=PATIENCE_SECONDS, pause=0.3)
        return answers[-1]

    def send(self, step: Step) -> Answer:
        method, media = VERBS[step.verb]
        target, _, query = step.target.partition("?")
        plural, _, name = target.partition("/")
        body, parameters = step.body, [query]
        if step.verb in ("create", "try"):
            target, body = plural, merged(TEMPLATES.get(plural, {}), {} if body is None else body)
        if step.verb in ("create", "try", "put", "apply") and plural and isinstance(body, dict):
            name = name.partition("/")[0]
            identity = {key: self.resources[plural][key] for key in ("apiVersion", "kind")}
            body = merged(identity | {"metadata": {"name": name} if name else {}}, body)
        body = substitute(substitute(body, {"name": name}), self.variables)
        if plural == "certificatesigningrequests":
            body = certificates.with_request(body)
        parameters += {"try": ["dryRun=All"], "watch": ["watch=1&timeoutSeconds=2"]}.get(step.verb, [])
        headers = {"Accept": step.options.get("accept", JSON)}
        if "as" in step.options:
            headers["Impersonate-User"] = substitute(step.options["as"], self.variables)
        path = self.path(f"{target}?{'&'.join(filter(None, parameters))}".rstrip("?"))
        answer = self.client.ask(method, path, body, step.options.get("type", media), headers)
        if step.verb == "watch" and answer.ok:
            return answer.with_body({"events": [json.loads(line) for line in answer.data.splitlines()]})
        return answer


def is_awaited(answer: Answer, condition: Json) -> bool:
    if isinstance(condition, int):
        return answer.code == condition
    return not condition or holds(answer.body, condition)
