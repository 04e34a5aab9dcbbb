"""Scenes for controllers from scenes/: each `see` waits for a state, then compares the objects of both clusters.

The controllers run at their own pace. A look therefore ends when its conditions hold in both clusters and the objects
agree, and it fails only when nothing has changed for a long time.
"""

import json
import re
import time

from . import kubelet
from .answers import FAILING, VERDICTS, Difference, compare, compare_objects, masked
from .report import Listed
from .session import Session, in_parallel
from .steps import PATIENCE_SECONDS, Actor, Step, read_scripts
from .values import Json, holds, pick

# Objects by resource.
State = dict[str, list[Json]]
# A state must last this long, so that a controller that does too much is seen.
QUIET_SECONDS = 1
LONGEST_LOOK_SECONDS = 300


def run(session: Session) -> None:
    listed = Listed()
    in_parallel(lambda script: Scene(session, listed, script[0]).play(script[1]), read_scripts(session, "scenes"), 8)


class Scene:
    part = "scenes"

    def __init__(self, session: Session, listed: Listed, name: str) -> None:
        self.session, self.listed, self.name = session, listed, name
        self.actors = session.both(lambda client: Actor(client, name, {}))
        self.plurals = {"pods"}
        self.hashes: dict[str, str] = {}
        self.reported: set[tuple[str, str]] = set()

    def script(self, steps: list[Step]) -> list[Step]:
        return [Step("create", "nodes/$ns", None, {}), *steps]

    def tend(self, states: list[State]) -> bool:
        """Plays the kubelet. Returns whether there was anything to do."""
        tended = [kubelet.tend(actor.client, pod) for actor, state in zip(self.actors, states) for pod in state["pods"]]
        return any(tended)

    def play(self, steps: list[Step]) -> None:
        for step in self.script(steps):
            if step.verb == "see":
                if not self.look(f"{self.name}: {step.target}", step.body):
                    return
                continue
            upstream, skiff = (actor.perform(step) for actor in self.actors)
            found = [difference for difference in compare(upstream, skiff) if difference.category in VERDICTS]
            if step.verb == "create" and not upstream.ok:
                found.append(Difference("object", "the script fails upstream", upstream.summary(), skiff.summary()))
            self.session.record(self.part, self.actors[0].kind(step), f"{self.name}: {step}", found)

    def look(self, case: str, conditions: dict[str, Json]) -> bool:
        """Records a case for each kind that the scene has named so far. Returns whether the conditions came true."""
        self.plurals |= {target.partition("/")[0] for target in conditions}
        began = changed = time.monotonic()
        before = None
        while True:
            states = [self.observe(actor) for actor in self.actors]
            tended = self.tend(states)
            now = time.monotonic()
            if states != before or tended:
                before, changed = states, now
            unmet = [self.unmet(state, conditions) for state in states]
            is_over = now > min(changed + PATIENCE_SECONDS, began + LONGEST_LOOK_SECONDS)
            if is_over or (now > changed + QUIET_SECONDS and not any(unmet)):
                found = self.differences(states)
                # The scene does not wait a second time for a difference that has failed it already.
                if is_over or self.failing(case, found) <= self.reported:
                    break
            time.sleep(0.6)

        self.reported |= self.failing(case, found)
        if any(unmet):
            found["other"] = [Difference("object", "unmet conditions", *unmet)]
        for kind, differences in found.items():
            self.session.record(self.part, kind, case, differences)
        return not any(unmet)

    def observe(self, actor: Actor) -> State:
        state = {}
        for plural in self.plurals:
            query = "" if actor.resources[plural]["namespaced"] else "?labelSelector=scene%3D$ns"
            state[plural] = pick(actor.client.get(actor.path(plural + query)), "items") or []
        return state

    def unmet(self, state: State, conditions: dict[str, Json]) -> list[str]:
        def is_met(target: str, wanted: Json) -> bool:
            plural, _, name = target.replace("$ns", self.name).partition("/")
            if not name:
                return len(state[plural]) == wanted
            return any(item["metadata"]["name"] == name and holds(item, wanted) for item in state[plural])

        return [target for target, wanted in conditions.items() if not is_met(target, wanted)]

    def failing(self, case: str, found: dict[str, list[Difference]]) -> set[tuple[str, str]]:
        return {
            (kind, difference.where)
            for kind, differences in found.items()
            for difference in differences
            if difference.category in FAILING and not self.listed.covers(kind, f"{self.part} {case}", difference)
        }

    def differences(self, states: list[State]) -> dict[str, list[Difference]]:
        upstream, skiff = map(self.comparable, states)
        found = {}
        for plural in sorted(self.plurals):
            names = [[item["metadata"]["name"] for item in state[plural]] for state in (upstream, skiff)]
            in_pairs = [d for pair in zip(upstream[plural], skiff[plural]) for d in compare_objects(*pair)]
            kind = self.actors[0].resources[plural]["kind"]
            found[kind] = in_pairs if names[0] == names[1] else [Difference("object", "names", *names)]
        return found

    def comparable(self, state: State) -> State:
        """Replaces generated names, names the hashes of templates after their images, and sorts."""
        text = json.dumps(state)
        for item in (item for items in state.values() for item in items):
            metadata = item["metadata"]
            stem = metadata.get("generateName")
            if stem and metadata["name"][:-5] == stem[:58]:
                text = text.replace(f'"{metadata["name"]}"', f'"{stem}RANDOM"')
            for label, value in metadata.get("labels", {}).items():
                if label.endswith("hash") and (image := re.search(r'"image": "([^"]*)"', json.dumps(item))):
                    self.hashes[value.rpartition("-")[2]] = f"HASH({image[1]})"
        for value, name in self.hashes.items():
            text = text.replace(value, name)
        return {
            plural: sorted(map(unordered, items), key=lambda item: (item["metadata"]["name"], sort_key(item)))
            for plural, items in masked(json.loads(text)).items()
        }


def sort_key(item: Json) -> str:
    """Pairs objects whose names are generated."""
    telling = ("spec.nodeName", "status.phase", "status.conditions.Ready.status", "ports", "metadata.deletionTimestamp")
    return json.dumps([pick(item, path) for path in telling], sort_keys=True)


def unordered(value: Json, key: str = "") -> Json:
    """Drops what depends on the order of the controllers' writes."""
    if isinstance(value, dict):
        return {name: unordered(member, name) for name, member in value.items() if name != "managedFields"}
    if not isinstance(value, list):
        return value
    items = [unordered(item) for item in value]
    if key == "conditions":
        return {item["type"]: item for item in items}
    if key in ("endpoints", "subsets", "addresses", "notReadyAddresses", "ports", "tolerations", "volumes"):
        return sorted(items, key=lambda item: json.dumps(item, sort_keys=True))
    return items
