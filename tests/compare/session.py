"""The two clients of a run, and the record of its cases."""

import json
import re
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from .answers import Answer, Difference, compare
from .client import JSON, Client
from .report import Case
from .values import Json


def in_parallel[T, R](work: Callable[[T], R], items: Iterable[T], threads: int = 6) -> list[R]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(work, items))


@dataclass
class Session:
    upstream: Client
    skiff: Client
    results: Path
    only: str
    # The cases of the part that is running. The files in `results` have the cases of the whole run.
    cases: list[Case] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def wants(self, name: str) -> bool:
        return bool(re.search(self.only, name))

    def both[R](self, work: Callable[[Client], R]) -> list[R]:
        return [work(self.upstream), work(self.skiff)]

    def record(self, part: str, kind: str, name: str, found: list[Difference], request: Json = None) -> None:
        case = {"kind": kind, "name": name, "found": found}
        if found and len(str(request)) < 20_000:
            case["request"] = request
        with self.lock, open(self.results / f"{part}.jsonl", "a") as file:
            print(json.dumps(case), file=file)
            self.cases.append(Case(part, kind, name, found))

    def send(self, part: str, kind: str, name: str, method: str, path: str, body: Json, media: str = JSON) -> Answer:
        """Sends a request to both, records it as a case, and returns upstream's answer."""
        answers = self.both(lambda client: client.ask(method, path, body, media))
        self.record(part, kind, name, compare(*answers), [method, path, body])
        return answers[0]

    def copy_to_upstream(self, path: str) -> list[str]:
        """Creates the objects of a collection that only Skiff has, and returns their names."""
        items = [item for item in self.skiff.get(path)["items"] if not self.upstream.has(f"{path}/{item['metadata']['name']}")]
        for item in items:
            metadata = {key: item["metadata"].get(key) for key in ("name", "annotations")}
            answer = self.upstream.ask("POST", path, item | {"metadata": metadata})
            if not answer.ok:
                raise RuntimeError(f"upstream refuses Skiff's {path}/{metadata['name']}: {answer.summary()}")
        return [item["metadata"]["name"] for item in items]
