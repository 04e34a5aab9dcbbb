"""Finds and classifies the differences between two answers. Excuses none: differences.yaml does that."""

import json
import re
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from .values import ABSENT, Json, diff, pick

# Classes of differences, gravest first. README.md explains them.
VERDICTS = ["accepts", "refuses"]
FAILING = [*VERDICTS, "object", "managed"]
COUNTED = [*FAILING, "code", "causes", "warnings"]

# Values that differ between any two clusters. The inputs' own times are in 2020, and are compared.
RANDOM = [
    (re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"), "UID"),
    (re.compile(r"20(?!20)[2-9]\d-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z"), "TIME"),
    (re.compile(r"10\.(9[6-9]|10\d|11[01]|244)\.\d+\.\d+\b"), "IP"),
    (re.compile(r"kube-api-access-\w{5}"), "kube-api-access-RANDOM"),
    (re.compile(r'"(resourceVersion|continue)": "[^"\\]+"'), r'"\1": "OPAQUE"'),
    (re.compile(r'"(token|ca\.crt)": "[^"]{200,}"'), r'"\1": "OPAQUE"'),
    (re.compile(r'"(nodePort|healthCheckNodePort)": 3\d{4}\b'), r'"\1": "PORT"'),
]


class Difference(NamedTuple):
    category: str
    where: str
    upstream: Json
    skiff: Json


@dataclass
class Answer:
    code: int
    data: bytes
    warnings: list[str]
    headers: dict[str, str] = field(default_factory=dict)  # By name in lower case.

    @property
    def ok(self) -> bool:
        return 200 <= self.code < 300

    @property
    def reason(self) -> str:
        return pick(self.body, "reason") or "Unknown"

    @cached_property
    def body(self) -> Json:
        try:
            return json.loads(self.data)
        except ValueError:
            return self.data.decode(errors="replace")

    def with_body(self, body: Json) -> Answer:
        return Answer(self.code, json.dumps(body).encode(), self.warnings)

    def summary(self) -> str:
        if self.ok:
            return str(self.code)
        return masked(f"{self.code} {self.reason} {pick(self.body, 'message') or self.body}"[:1500])


def compare(upstream: Answer, skiff: Answer) -> list[Difference]:
    summaries = upstream.summary(), skiff.summary()
    if upstream.ok != skiff.ok:
        return [Difference("accepts" if skiff.ok else "refuses", "", *summaries)]
    if not upstream.ok:
        if (upstream.code, upstream.reason) != (skiff.code, skiff.reason):
            return [Difference("code", "", *summaries)]
        if unshared := causes(upstream) ^ causes(skiff):
            return [Difference("causes", ", ".join(sorted(unshared)), *summaries)]
        return [Difference("message", "", *summaries)] if summaries[0] != summaries[1] else []

    found = [Difference("code", "", *summaries)] if upstream.code != skiff.code else []
    bodies = masked(upstream.body), masked(skiff.body)
    found += [Difference("managed", *place) for place in diff(*map(take_managers, bodies))]
    found += compare_objects(*bodies)
    theirs, ours = set(masked(upstream.warnings)), set(masked(skiff.warnings))
    found += [Difference("warnings", "", warning, ABSENT) for warning in sorted(theirs - ours)]
    return found + [Difference("warnings", "", ABSENT, warning) for warning in sorted(ours - theirs)]


def compare_objects(upstream: Json, skiff: Json) -> list[Difference]:
    found = []
    for where, theirs, ours in diff(upstream, skiff):
        if is_empty(theirs) and is_empty(ours):
            category = "empty"
        elif re.search(r"\.conditions\b.*\.message$", where):
            category = "message"
        else:
            category = "object"
        found.append(Difference(category, where, theirs, ours))
    return found


def is_empty(value: Json) -> bool:
    """Zero and false are not empty: a pointer in Go tells them from an absent field."""
    return value in (ABSENT, None, "", []) or (isinstance(value, dict) and all(map(is_empty, value.values())))


def masked(value: Json) -> Json:
    """Returns a copy with placeholders for random values."""
    text = json.dumps(value)
    if isinstance(value, dict):
        stem, name = pick(value, "metadata.generateName"), pick(value, "metadata.name")
        if stem and name and name[:-5] == stem[:58]:
            text = text.replace(name, name[:-5] + "RANDOM")
    for pattern, placeholder in RANDOM:
        text = pattern.sub(placeholder, text)
    return json.loads(text)


def take_managers(body: Json) -> Json:
    """Removes managedFields from an object, or from those of a list, and returns them by manager."""
    if not isinstance(body, dict):
        return {}
    if str(body.get("kind")).endswith("List"):
        return {str(index): take_managers(item) for index, item in enumerate(body.get("items") or [])}
    entries = (body.get("metadata") or {}).pop("managedFields", None) or []
    identity = ("manager", "operation", "apiVersion", "subresource")
    return {"/".join(entry.get(key, "") for key in identity): entry.get("fieldsV1") for entry in entries}


def causes(answer: Answer) -> set[str]:
    listed = masked(pick(answer.body, "details.causes") or [])
    return {f"{cause.get('reason')} {cause.get('field', '')}" for cause in listed}
