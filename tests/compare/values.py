"""Untyped JSON values: reading them from YAML, merging and comparing them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

Json = Any
HERE = Path(__file__).resolve().parent
ABSENT = "<absent>"


class Loader(yaml.SafeLoader):
    """Leaves dates and a lone `=` as text, as kubectl does."""


for tag in ("timestamp", "value"):
    Loader.add_constructor(f"tag:yaml.org,2002:{tag}", Loader.construct_yaml_str)


def load(path: Path) -> Json:
    return yaml.load(path.read_text(), Loader)


def merged(base: Json, patch: Json) -> Json:
    """Applies a JSON merge patch, but keeps a null that removes nothing."""
    if not (isinstance(base, dict) and isinstance(patch, dict)):
        return patch
    both = base | {key: merged(base.get(key), value) for key, value in patch.items()}
    return {key: value for key, value in both.items() if value is not None or key not in base}


def pick(value: Json, path: str) -> Json:
    """Follows a path such as `status.conditions.Ready.status`; `type` selects the item of a list."""
    for key in path.split("."):
        if isinstance(value, list):
            value = {item.get("type", str(index)): item for index, item in enumerate(value)}
        value = value.get(key) if isinstance(value, dict) else None
    return value


def holds(value: Json, fields: dict[str, Json]) -> bool:
    """Whether each path has the given value; `*` stands for any."""
    return all(pick(value, path) if wanted == "*" else pick(value, path) == wanted for path, wanted in fields.items())


def diff(left: Json, right: Json, path: str = "") -> Iterator[tuple[str, Json, Json]]:
    """Yields each place that differs, with both values."""
    if isinstance(left, dict) and isinstance(right, dict):
        for key in sorted(left.keys() | right.keys()):
            yield from diff(left.get(key, ABSENT), right.get(key, ABSENT), f"{path}.{key}")
    elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        for pair in zip(left, right):
            yield from diff(*pair, path + "[]")
    elif left != right or isinstance(left, bool) != isinstance(right, bool):
        yield path, left, right
