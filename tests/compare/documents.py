"""Manifests from a directory: created, applied, and with one mistake each. Only definitions are really stored."""

import json
import random
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

import yaml

from .answers import VERDICTS, compare
from .changes import dotted, mistakes
from .client import APPLY, DEFINITIONS, Client, collection
from .control_planes import until
from .session import Session, in_parallel
from .values import Json, Loader, pick

NAMESPACE = "compare-documents"
MOST_MISTAKES = 3000
LARGEST_FOR_MISTAKES = 12_000


class Document(NamedTuple):
    label: str
    object: Json


def run(session: Session, part: str, directory: Path) -> None:
    documents = [document for document in read(directory) if session.wants(document.label)]
    if not documents and not session.only:
        raise RuntimeError(f"{directory} has no YAML file with a Kubernetes object")
    session.both(lambda client: client.ensure_namespace(NAMESPACE))
    definitions = [d for d in documents if path_of(session.upstream, d) == DEFINITIONS]
    others = [d for d in documents if path_of(session.upstream, d) != DEFINITIONS]

    install(session, part, try_all(session, part, definitions))
    # Upstream borrows Skiff's bundled definitions only now: other releases of them must meet a cluster that has none.
    bundled = session.copy_to_upstream(DEFINITIONS)
    for name in bundled:
        session.upstream.await_definition(name)
    resources.cache_clear()
    served = [d for d in others if path_of(session.upstream, d)]
    retired = [d for d in others if not path_of(session.upstream, d) and path_of(session.skiff, d)]
    print(f"{part}: {len(definitions)} definitions, {len(served)} other documents, {len(retired)} in versions that only",
          f"Skiff serves, {len(others) - len(served) - len(retired)} of kinds that neither serves", flush=True)
    try_all(session, "retired", retired)
    try_mistakes(session, try_all(session, part, served))
    for name in bundled:
        until(f"the deletion of {name}", lambda name=name: session.upstream.ask("DELETE", f"{DEFINITIONS}/{name}").code == 404)


def read(directory: Path) -> list[Document]:
    """Returns the distinct objects, without their namespaces."""
    distinct: dict[str, Document] = {}
    for file in sorted(path for path in directory.rglob("*") if path.suffix in (".yaml", ".yml") and path.is_file()):
        for item in objects_in(file.read_text(errors="replace")):
            item["metadata"].pop("namespace", None)
            label = f"{item['apiVersion']} {item['metadata'].get('name')} {file.relative_to(directory)}"
            distinct.setdefault(json.dumps(item, sort_keys=True), Document(label, item))
    return list(distinct.values())


def objects_in(text: str) -> Iterator[Json]:
    required = {"apiVersion": str, "kind": str, "metadata": dict}
    for source in re.split(r"(?m)^---[ \t]*(?:#.*)?$", text):
        try:
            value = json.loads(json.dumps(yaml.load(source, Loader)))
        except (yaml.YAMLError, TypeError, ValueError):
            continue  # A template, not YAML.
        is_list = isinstance(value, dict) and str(value.get("kind")).endswith("List")
        for item in (value.get("items") or []) if is_list else [value]:
            if isinstance(item, dict) and all(isinstance(item.get(key), wanted) for key, wanted in required.items()):
                yield item


@cache
def resources(client: Client, api_version: str) -> dict[str, Json]:
    return {entry["kind"]: entry for entry in client.resources(quote(api_version)) if "/" not in entry["name"]}


def path_of(client: Client, document: Document) -> str:
    resource = resources(client, document.object["apiVersion"]).get(document.object["kind"])
    return collection(resource, NAMESPACE) if resource else ""


def try_all(session: Session, part: str, documents: list[Document]) -> list[Document]:
    """Returns the documents that upstream would create."""

    def try_one(document: Document) -> bool:
        label, body = document
        path = path_of(session.upstream, document) or path_of(session.skiff, document)
        if name := body["metadata"].get("name"):
            own = f"{path}/{quote(str(name), safe=':')}"
            apply = "PATCH", own + "?dryRun=All&fieldManager=compare&fieldValidation=Strict", body, APPLY
            if "/namespaces/" not in path and any(session.both(lambda client: client.has(own))):
                # One of the clusters starts with this object, so only the verdict of an apply can agree.
                forced = apply[0], apply[1] + "&force=true", *apply[2:]
                found = compare(*session.both(lambda client: client.ask(*forced)))
                session.record(part, body["kind"], f"{label} applied", [d for d in found if d.category in VERDICTS])
                return False
            session.send(part, body["kind"], f"{label} applied", *apply)
        return session.send(part, body["kind"], f"{label} created", "POST", path + "?dryRun=All", body).ok

    return [document for document, is_valid in zip(documents, in_parallel(try_one, documents, 4)) if is_valid]


def install(session: Session, part: str, definitions: list[Document]) -> None:
    """Stores the largest definition of each name, without its conversion webhook, which does not run."""
    largest = {pick(d.object, "metadata.name"): d for d in sorted(definitions, key=lambda d: len(str(d.object)))}
    for label, body in largest.values():
        body["spec"].pop("conversion", None)
        session.send(part, body["kind"], f"{label} installed", "POST", DEFINITIONS, body)
    for client in (session.upstream, session.skiff):
        for name in largest:
            client.await_definition(name)


def try_mistakes(session: Session, documents: list[Document]) -> None:
    """Makes each mistake once for each field of a kind, in the first document that has the field."""
    cases = {}
    for document in documents:
        body = document.object
        if len(str(body)) > LARGEST_FOR_MISTAKES:
            continue
        roots = [(key,) for key in body if key not in ("apiVersion", "kind", "metadata", "status")]
        for root in roots + ([("metadata", "name")] if "name" in body["metadata"] else []):
            for name, change in mistakes(pick(body, dotted(root)), root):
                cases.setdefault((body["kind"], f"{dotted(change.place)} {name}"), (document, change))

    def try_one(key: tuple[str, str]) -> None:
        document, change = cases[key]
        path = path_of(session.upstream, document) + "?dryRun=All"
        session.send("mistakes", *key, "POST", path, change.applied_to(document.object))

    in_parallel(try_one, random.Random(1).sample(sorted(cases), min(MOST_MISTAKES, len(cases))))
