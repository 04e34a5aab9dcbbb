"""Scripts from states/: the rows that `kubectl get pod --watch` prints for one pod, on Skiff's agent and on a kubelet.

A row consists of the columns READY, STATUS and RESTARTS, such as `0/1 Error 2`. Equal rows in succession count as one.
The last row of a deleted pod is `deleted`.

A kubelet shows some rows only sometimes, because it looks at its containers once a second. So two watches cannot be
compared directly. Instead, the step `rows` lists what a kubelet shows, and both clusters must fit that list. The step
waits for its last required row. A word before a row changes its meaning:

    maybe   The row may be missing. If it appears, it must appear at this place.
    timed   Both clusters must show the row for about the same time.
"""

import http.client
import json
import threading
import time
from typing import NamedTuple

from .answers import Difference
from .client import Client
from .real_nodes import await_kubelet
from .real_pods import for_real_node
from .session import Session, in_parallel
from .steps import Actor, Step, read_scripts
from .values import ABSENT

PART = "states"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
# The longest wait for the rows of one step.
PATIENCE_SECONDS = 240
# A timed row is a difference if one cluster shows it this many times longer than the other.
MAX_TIME_RATIO = 2
SCRIPTS_AT_ONCE = 6


class ExpectedRow(NamedTuple):
    text: str
    is_optional: bool
    is_timed: bool


class SeenRow(NamedTuple):
    text: str
    since: float


class Match(NamedTuple):
    """How the rows of one watch fit the expected rows."""

    # For the index of each expected row that was seen, the index of that seen row.
    positions: dict[int, int]
    unexpected: list[str]
    missing: list[str]
    # Whether the watch has reached the last required row.
    is_complete: bool


def run(session: Session) -> None:
    await_kubelet(session.upstream)
    scripts = read_scripts(session, PART)
    in_parallel(lambda script: compare_script(session, *script), scripts, SCRIPTS_AT_ONCE)


def compare_script(session: Session, name: str, steps: list[Step]) -> None:
    expected = [parse_row(line) for step in steps if step.verb == "rows" for line in step.body]
    clients = [session.upstream, session.skiff]
    upstream, skiff = in_parallel(lambda client: play(client, name, steps), clients)
    transcripts = {"upstream": transcript(upstream), "skiff": transcript(skiff)}
    session.record(PART, "Pod", name, differences(expected, upstream, skiff), transcripts)


def play(client: Client, name: str, steps: list[Step]) -> list[SeenRow]:
    """Performs a script in one cluster, and returns the rows of its pod."""
    actor = Actor(client, name, {})
    watch = RowWatch(actor)
    expected: list[ExpectedRow] = []
    for step in steps:
        if step.verb == "rows":
            expected += map(parse_row, step.body)
            if not watch.wait_for(expected):
                break
            continue
        answer = actor.perform(for_real_node(step))
        if not answer.ok:
            raise RuntimeError(f"{name}: {client.plane.name} refuses `{step}`: {answer.summary()}")
    rows = list(watch.rows)
    # A crashing pod would keep the machine busy during the other scripts.
    client.ask("DELETE", actor.path("pods"))
    return rows


class RowWatch:
    """Collects the rows of the pods in the actor's namespace, on a thread of its own."""

    def __init__(self, actor: Actor) -> None:
        self.rows: list[SeenRow] = []
        self.changed = threading.Condition()
        # The watch begins at the version of a list, so that it misses no change of the pod.
        version = actor.client.get(actor.path("pods"))["metadata"]["resourceVersion"]
        connection = actor.client.plane.connect()
        connection.request("GET", actor.path(f"pods?watch=1&resourceVersion={version}"), headers={"Accept": TABLE})
        threading.Thread(target=self.read, args=[connection.getresponse()], daemon=True).start()

    def read(self, response: http.client.HTTPResponse) -> None:
        try:
            for line in response:
                event = json.loads(line)
                _, ready, status, restarts, *_ = event["object"]["rows"][0]["cells"]
                # The column RESTARTS may continue with the time of the last restart.
                self.add(f"{ready} {status} {str(restarts).split()[0]}")
                if event["type"] == "DELETED":
                    self.add("deleted")
                    return
        except (OSError, http.client.HTTPException):
            # The cluster has stopped. If that is too early, the script reports its missing rows.
            return
        finally:
            response.close()

    def add(self, text: str) -> None:
        with self.changed:
            if not self.rows or self.rows[-1].text != text:
                self.rows.append(SeenRow(text, time.monotonic()))
                self.changed.notify_all()

    def wait_for(self, expected: list[ExpectedRow]) -> bool:
        with self.changed:
            return self.changed.wait_for(lambda: match_rows(expected, self.rows).is_complete, PATIENCE_SECONDS)


def parse_row(line: str) -> ExpectedRow:
    text = line.removeprefix("maybe ").removeprefix("timed ")
    return ExpectedRow(text, line.startswith("maybe "), line.startswith("timed "))


def match_rows(expected: list[ExpectedRow], seen: list[SeenRow]) -> Match:
    """Finds each seen row among the expected rows that follow the previous match."""
    texts = [row.text for row in expected]
    required = [index for index, row in enumerate(expected) if not row.is_optional]
    positions: dict[int, int] = {}
    unexpected = []
    next_index = 0
    for position, row in enumerate(seen):
        if next_index == len(expected):
            break
        if row.text in texts[next_index:]:
            index = texts.index(row.text, next_index)
            positions[index] = position
            next_index = index + 1
        else:
            unexpected.append(row.text)
    missing = [texts[index] for index in required if index not in positions]
    return Match(positions, unexpected, missing, is_complete=next_index > required[-1])


def differences(expected: list[ExpectedRow], upstream: list[SeenRow], skiff: list[SeenRow]) -> list[Difference]:
    upstream_match = match_rows(expected, upstream)
    skiff_match = match_rows(expected, skiff)
    if upstream_match.unexpected or upstream_match.missing:
        return [Difference("object", "the script does not describe the kubelet", transcript(upstream), transcript(skiff))]

    found = [Difference("object", "row", ABSENT, text) for text in skiff_match.unexpected]
    found += [Difference("object", "row", text, ABSENT) for text in skiff_match.missing]
    for index, row in enumerate(expected):
        if not row.is_timed or index not in skiff_match.positions:
            continue
        upstream_seconds = seconds_shown(upstream, upstream_match.positions[index])
        skiff_seconds = seconds_shown(skiff, skiff_match.positions[index])
        if skiff_seconds > upstream_seconds * MAX_TIME_RATIO:
            found.append(Difference("object", f"longer {row.text}", upstream_seconds, skiff_seconds))
        if upstream_seconds > skiff_seconds * MAX_TIME_RATIO:
            found.append(Difference("object", f"shorter {row.text}", upstream_seconds, skiff_seconds))
    return found


def seconds_shown(rows: list[SeenRow], position: int) -> float:
    until = rows[position + 1].since if position + 1 < len(rows) else time.monotonic()
    return round(until - rows[position].since, 1)


def transcript(rows: list[SeenRow]) -> list[str]:
    """Returns the rows, each with the time at which it appeared."""
    return [f"{row.since - rows[0].since:.1f}s {row.text}" for row in rows]
