"""Changes to one field of an object: by its OpenAPI schema, or by its values alone."""

import json
from collections.abc import Callable, Iterator
from typing import NamedTuple

from .values import ABSENT, Json

Place = tuple[str | int, ...]

STRINGS = ["", "Bad_Name!", "other", "a.b/c", "../x", "x" * 64]
NUMBERS = [-1, 0, 7, 100001]
KEYS = ["key", "Bad Key!", "example.com/key", "kubernetes.io/key"]
# Types with an encoding of their own: a valid value, and the values to try.
SPECIAL = {
    "Quantity": ("1", ["-1", "0", "1.5", "1e3", "1000Gi", "lots"]),
    "IntOrString": (80, [-1, 0, 70000, "", "Bad_Name!", "80", "0%", "50%", "101%"]),
    "Time": ("2020-01-01T01:00:00+01:00", ["2020-01-01T01:00:00+01:00", "yesterday"]),
    "MicroTime": ("2020-01-01T00:00:00.000001Z", ["2020-01-01T00:00:00.000001Z", "2020-01-01T00:00:00Z"]),
    "RawExtension": ({"a": 1}, [{"a": 1}, "x"]),
    "JSON": (1, [1, "x"]),
    "FieldsV1": ({}, []),
}


def dotted(place: Place) -> str:
    return "".join("[]" if isinstance(step, int) else f".{step}" for step in place)[1:]


def reference(schema: Json) -> str:
    """Returns the name of the schema that this one refers to, if any."""
    return (schema.get("allOf") or [schema])[0].get("$ref", "").rpartition("/")[2]


class Change(NamedTuple):
    place: Place
    value: Json  # ABSENT drops the field.

    def __str__(self) -> str:
        return dotted(self.place) + (" dropped" if self.value is ABSENT else f" = {json.dumps(self.value)[:70]}")

    def applied_to(self, document: Json) -> Json:
        document = parent = json.loads(json.dumps(document))
        for step in self.place[:-1]:
            parent = parent[step]
        if self.value is ABSENT:
            del parent[self.place[-1]]
        else:
            parent[self.place[-1]] = self.value
        return document

    def as_json_patch(self) -> Json:
        path = "".join("/" + str(step).replace("~", "~0").replace("/", "~1") for step in self.place)
        if self.value is ABSENT:
            return [{"op": "remove", "path": path}]
        return [{"op": "add" if isinstance(self.place[-1], str) else "replace", "path": path, "value": self.value}]


def mistakes(value: Json, place: Place) -> Iterator[tuple[str, Change]]:
    """Yields the slips of a manifest's author at and below one place, each with its name."""
    if isinstance(place[-1], str):
        yield "dropped", Change(place, ABSENT)
    yield "wrong type", Change(place, 5 if isinstance(value, str) else "x")
    if isinstance(value, dict) and place[-1] not in ("data", "labels", "annotations", "stringData"):
        for key, member in value.items():
            yield from mistakes(member, (*place, key))
    elif isinstance(value, list) and value:
        yield "duplicate", Change(place, [*value, value[0]])
        yield "null item", Change(place, [*value, None])
        for index, item in enumerate(value):
            yield from mistakes(item, (*place, index))
    elif isinstance(value, str):
        yield "bad name", Change(place, "Bad_Name!")
        yield "empty", Change(place, "")
    elif type(value) is int:
        yield "negative", Change(place, -1)


class Schemas:
    def __init__(self, by_name: dict[str, Json]) -> None:
        self.by_name = by_name

    def of(self, document: Json) -> Json:
        group, _, version = document["apiVersion"].rpartition("/")
        wanted = {"group": group, "version": version, "kind": document["kind"]}
        return next(s for s in self.by_name.values() if wanted in s.get("x-kubernetes-group-version-kind", []))

    def changes(self, schema: Json, value: Json, place: Place, skips: Callable[[str], bool]) -> Iterator[Change]:
        """Yields changes to `value`, to everything in it, and to the fields that it could have."""
        if place:
            if skips(dotted(place)):
                return
            if value is not ABSENT and isinstance(place[-1], str):
                yield Change(place, ABSENT)
            yield from (Change(place, new) for new in self.alternatives(schema, value) if new != value)
        name, schema = self.resolve(schema)
        if name in SPECIAL:
            return
        if isinstance(value, list):
            for index, item in enumerate(value):
                yield from self.changes(schema["items"], item, (*place, index), skips)
        elif isinstance(value, dict) and schema.get("type") == "object":
            members = schema.get("properties") or dict.fromkeys(value, schema.get("additionalProperties") or {})
            for key, member in members.items():
                yield from self.changes(member, value.get(key, ABSENT), (*place, key), skips)

    def alternatives(self, schema: Json, value: Json) -> list[Json]:
        name, schema = self.resolve(schema)
        is_set = value is not ABSENT
        if name in SPECIAL:
            return SPECIAL[name][1]
        match schema.get("type"):
            case "array" if is_set:
                return [[], value + value[:1], [*value, None]]
            case "array":
                odd = {"string": [[""], ["Bad_Name!"]], None: [[{}]]}.get(schema["items"].get("type"), [])
                return [self.minimal(schema), *odd]
            case "object" if "properties" in schema:
                return [{}] if is_set else [{}, self.minimal(schema)]
            case "object":
                member = self.minimal(schema.get("additionalProperties") or {})
                return [(value if is_set else {}) | {key: member} for key in KEYS]
            case "boolean":
                return [True, False]
            case "integer" | "number":
                return NUMBERS
        if schema.get("enum"):
            return [*schema["enum"], "", "other"]
        return STRINGS if is_set else STRINGS[:3]

    def minimal(self, schema: Json) -> Json:
        """Returns a value that has the required fields."""
        name, schema = self.resolve(schema)
        if name in SPECIAL:
            return SPECIAL[name][0]
        match schema.get("type"):
            case "array":
                return [self.minimal(schema["items"])]
            case "object" if "properties" in schema:
                return {key: self.minimal(schema["properties"][key]) for key in schema.get("required", [])}
            case "object":
                return {"key": self.minimal(schema.get("additionalProperties") or {})}
            case "boolean":
                return True
            case "integer" | "number":
                return 1
        return schema.get("enum", ["abcd"])[0]

    def resolve(self, schema: Json) -> tuple[str, Json]:
        name = reference(schema)
        return name.rpartition(".")[2], self.by_name.get(name, schema)
