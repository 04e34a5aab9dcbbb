"""Judges recorded cases against differences.yaml. As a program, it prints the figures and differences of the last run."""

import argparse
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from harness.settings import TARGET, path_from

from .answers import COUNTED, FAILING, VERDICTS, Difference
from .values import HERE, Json, load

RESULTS = path_from("RESULTS", TARGET / "compare")
GENERATED = ["create", "protobuf", "update", "mistakes"]
DOCUMENTS = ["examples", "manifests"]
PARTS = ["tables", "sequences", "scenes", "scores", "node", "states", "pods", "swap", *GENERATED, *DOCUMENTS, "retired"]
LEAST_SAME_VERDICTS = 0.998
REASONS = {"meant", "version", "left"}
PATTERNS = {"case", "where", "upstream", "skiff"}


class Case(NamedTuple):
    part: str
    kind: str
    name: str
    found: list[Difference]


def read_cases(results: Path) -> Iterator[Case]:
    for part in PARTS:
        file = results / f"{part}.jsonl"
        for case in map(json.loads, file.read_text().splitlines() if file.exists() else []):
            yield Case(part, case["kind"], case["name"], [Difference(*fields) for fields in case["found"]])


def text(value: Json) -> str:
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True)


@dataclass
class Entry:
    kinds: list[str]
    fields: dict[str, str]
    uses: int = 0

    def __post_init__(self) -> None:
        keys = self.fields.keys()
        if len(keys & REASONS) != 1 or not keys & PATTERNS or keys - REASONS - PATTERNS != {"class"}:
            raise RuntimeError(f"differences.yaml: {self.fields} needs one reason, a class and a pattern, and no more")

    def covers(self, kind: str, case: str, difference: Difference) -> bool:
        if difference.category not in self.fields["class"].split(", ") or not {kind, "any"} & set(self.kinds):
            return False
        values = difference._asdict() | {"case": case}
        return all(re.search(self.fields[key], text(values[key])) for key in PATTERNS & self.fields.keys())


class Listed:
    """The entries of differences.yaml and node_differences.yaml."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        for file in ("differences.yaml", "node_differences.yaml"):
            for kinds, entries in load(HERE / file).items():
                self.entries += [Entry(kinds.split(", "), fields) for fields in entries]

    def covers(self, kind: str, case: str, difference: Difference) -> bool:
        for entry in self.entries:
            if entry.covers(kind, case, difference):
                entry.uses += 1
                return True
        return False


class Report:
    """The judgement on some cases."""

    def __init__(self, cases: Iterable[Case]) -> None:
        self.listed = Listed()
        # For each part, the number of cases by their gravest difference that is not listed.
        self.counts: dict[str, Counter[str]] = defaultdict(Counter)
        self.unlisted: list[tuple[str, str, Difference]] = []
        for part, kind, name, found in cases:
            full_name = f"{part} {name}"
            new = [difference for difference in found if not self.listed.covers(kind, full_name, difference)]
            self.unlisted += [(kind, full_name, difference) for difference in new]
            self.counts[part].update(["cases", gravest(new) or ("listed" if gravest(found) else "alike")])
            self.counts[part]["same verdict"] += gravest(found) not in VERDICTS

    def total(self, column: str, parts: Sequence[str] = PARTS) -> int:
        return sum(count[column] for part, count in self.counts.items() if part in parts)

    def other_verdicts(self, parts: Sequence[str]) -> int:
        """Counts the cases that one server accepts and the other server refuses, whether they are listed or not."""
        return self.total("cases", parts) - self.total("same verdict", parts)

    def unused_entries(self) -> list[str]:
        return [f"{', '.join(entry.kinds)}: {entry.fields}" for entry in self.listed.entries if not entry.uses]

    def figures(self) -> str:
        columns = ["cases", "same verdict", "alike", "listed", *COUNTED]
        lines = []
        for part, count in self.counts.items():
            lines.append(f"{part}: " + ", ".join(f"{count[column]} {column}" for column in columns if count[column]))
        return "\n".join(lines)

    def examples(self, categories: Sequence[str]) -> str:
        """Describes one example for the unlisted differences of each shape."""
        groups = defaultdict(list)
        for kind, name, difference in self.unlisted:
            if difference.category in categories:
                messages = re.sub(r'"[^"]*"|-?\d+', "", f"{difference.upstream} {difference.skiff}")
                groups[kind, difference.category, difference.where or messages[:140]].append((name, difference))
        lines = []
        for (kind, category, _), members in sorted(groups.items()):
            name, example = members[0]
            lines.append(f"{kind}: {category} x{len(members)} {example.where} in {name[:200]}")
            lines.append(f"    upstream {text(example.upstream)[:300]}")
            lines.append(f"    skiff    {text(example.skiff)[:300]}")
        return "\n".join(lines)


def gravest(found: list[Difference]) -> str | None:
    categories = {difference.category for difference in found}
    return next((category for category in COUNTED if category in categories), None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--show", nargs="*", choices=[*COUNTED, "message", "empty"], default=FAILING)
    report = Report(read_cases(RESULTS))
    print(report.examples(parser.parse_args().show), report.figures(), sep="\n\n")
    cases = report.total("cases", GENERATED)
    print(f"generated cases with the same verdict: {cases - report.other_verdicts(GENERATED)} of {cases}")
    for entry in report.unused_entries():
        print(f"unused in differences.yaml: {entry}")


if __name__ == "__main__":
    main()
