"""Checks the tables in which Skiff states upstream's facts: discovery, schemas, Go types, roles and components."""

import itertools
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from harness import commands
from harness.settings import REPOSITORY

from . import go_types
from .answers import Difference
from .changes import reference
from .client import Client
from .control_planes import until
from .session import Session
from .values import ABSENT, HERE, Json, diff, load

Table = dict[str, Json]
RBAC = "/apis/rbac.authorization.k8s.io/v1"
MARKS = ["type", "format", "oneOf"] + [
    f"x-kubernetes-{mark}" for mark in ("list-type", "list-map-keys", "map-type", "patch-strategy", "patch-merge-key")
]


def run(session: Session) -> None:
    """Each of upstream's rows is a case. Skiff may have further kinds, but further rights count."""

    def check(kind: str, upstream: Table, skiff: Table) -> None:
        if not upstream:
            raise RuntimeError(f"found no rows of upstream for the table {kind}")
        for name, row in upstream.items():
            found = [Difference("object", *place) for place in diff(row, skiff.get(name, ABSENT))]
            session.record("tables", kind, name, found)

    check("discovery", *session.both(discovery))
    check("openapi", *session.both(lambda client: schemas("v2", client.get("/openapi/v2")["definitions"])))
    check("openapi", *session.both(lambda client: schemas("v3", client.schemas(session.upstream.versions))))
    check("go-types", *go_fields())
    for kind in ("ClusterRole", "Role", "ClusterRoleBinding", "RoleBinding"):
        theirs, ours = session.both(lambda client, kind=kind: access(client, kind))
        check(kind, dict.fromkeys(ours, ABSENT) | theirs, ours)
    check_components(session)


def discovery(client: Client) -> Table:
    return {
        f"{entry['apiVersion']} {entry['name']}": {key: entry.get(key) for key in ("kind", "namespaced", "singularName")}
        | {key: sorted(entry.get(key, [])) for key in ("verbs", "shortNames", "categories")}
        for entry in client.built_in
    }


def schemas(version: str, by_name: Table) -> Table:
    """Keeps what clients validate and merge by."""

    def marks(schema: Json) -> Json:
        row = {mark: schema[mark] for mark in MARKS if mark in schema} | {"ref": reference(schema)}
        row |= {key: marks(schema[key]) for key in ("items", "additionalProperties") if isinstance(schema.get(key), dict)}
        row["required"] = dict.fromkeys(schema.get("required", []), True)
        row["properties"] = {key: marks(member) for key, member in schema.get("properties", {}).items()}
        return row

    return {f"{version} {name}": marks(schema) for name, schema in by_name.items()}


def go_fields() -> tuple[Table, Table]:
    """Returns, for each field of the types that Skiff knows, whether it is a pointer, and its number in protobuf."""
    skiff: Table = {}
    for owner, (name, shape, *_) in rows_of("api/src/shape/types.txt"):
        skiff[f"{owner}.{name.rstrip('!')}"] = {"pointer": shape.startswith("*"), "number": None}
    for owner, (number, *names) in rows_of("apiserver/src/request/protobuf/fields.txt"):
        for name in names:
            skiff.get(f"{owner}.{name.rstrip('!')}", {})["number"] = int(number)

    known = {name.rpartition(".")[0] for name in skiff}
    program, upstream = go_types.Program(Path(shutil.which("kube-apiserver") or "")), {}
    for package, name, address in program.structs():
        owner = ".".join([*package.split("/")[-2:], name])
        if package.startswith("k8s.io/") and owner in known:
            for field in program.fields(address):
                upstream[f"{owner}.{field.name}"] = {"pointer": field.is_pointer, "number": field.number}
    return upstream, skiff


def rows_of(file: str) -> Iterator[tuple[str, list[str]]]:
    """Yields the words of each indented line, with the type that it stands under."""
    owner = ""
    for line in (REPOSITORY / file).read_text().splitlines():
        if line.startswith(" "):
            yield owner, line.split()
        elif line and not line.startswith("#"):
            owner = line.split()[0]


def access(client: Client, kind: str) -> Table:
    """Returns the default roles or bindings, whatever the order and grouping of their rules."""
    until("aggregated roles", lambda: "pods/log" in str(client.get(f"{RBAC}/clusterroles/admin")["rules"]))
    table = {}
    for item in client.get(f"{RBAC}/{kind.lower()}s")["items"]:
        metadata, subjects = item["metadata"], item.get("subjects") or []
        table[f"{metadata.get('namespace', '')}/{metadata['name']}".lstrip("/")] = {
            "labels": metadata.get("labels"),
            "aggregationRule": item.get("aggregationRule"),
            "rules": verbs_by_target(item.get("rules") or []),
            "roleRef": item.get("roleRef"),
            "subjects": {f"{s['kind']} {s.get('namespace', '')}/{s['name']}": True for s in subjects},
        }
    return table


def verbs_by_target(rules: list[Json]) -> Table:
    verbs: dict[str, set[str]] = {}
    for rule in rules:
        names = itertools.product(rule.get("apiGroups", []), rule.get("resources", []), rule.get("resourceNames", [""]))
        for target in [":".join(filter(None, parts)) for parts in names] + rule.get("nonResourceURLs", []):
            verbs.setdefault(target, set()).update(rule["verbs"])
    return {target: " ".join(sorted(allowed)) for target, allowed in verbs.items()}


def check_components(session: Session) -> None:
    """Compares components.yaml with the lists in the programs' help texts, in both directions."""

    def names(program: str, introduction: str) -> set[str]:
        return set(re.findall(re.escape(introduction) + r"([\w, -]+)", commands.run(program, "--help"))[0].strip().split(", "))

    manager = "kube-controller-manager"
    enabled = {
        "admission": names("kube-apiserver", "in addition to default enabled ones ("),
        "controllers": names(manager, "All controllers: ") - names(manager, "Disabled-by-default controllers: "),
    }
    for kind, upstream in enabled.items():
        table = load(HERE / "components.yaml")[kind]
        for name in sorted(upstream | table.keys()):
            row = table.get(name, ABSENT)
            is_explained = bool(row.get("absent")) if isinstance(row, dict) else (REPOSITORY / row).is_file()
            difference = Difference("object", "components.yaml", "on by default" if name in upstream else ABSENT, row)
            session.record("tables", kind, name, [] if name in upstream and is_explained else [difference])
