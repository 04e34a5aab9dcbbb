"""Scenes for nodes from pods/: the same pods on Skiff's agent and on a kubelet, compared by status and logs."""

import json
from collections import Counter

from .real_nodes import IMAGE, await_kubelet
from .report import Listed
from .scenes import Scene, State
from .session import Session, in_parallel
from .steps import Actor, Step, read_scripts
from .values import Json, pick

# Members of a status that name the machine, its runtime or a time.
INCOMPARABLE = {
    "containerID", "image", "imageID", "hostIP", "hostIPs", "podIP", "podIPs", "startedAt", "finishedAt", "lastProbeTime",
}
SPEC_DEFAULTS = {"nodeSelector": None, "terminationGracePeriodSeconds": 2}


def run(session: Session) -> None:
    await_kubelet(session.upstream)
    listed = Listed()
    in_parallel(lambda script: PodScene(session, listed, script[0]).play(script[1]), read_scripts(session, "pods"), 4)


class PodScene(Scene):
    part = "pods"

    def script(self, steps: list[Step]) -> list[Step]:
        return list(map(for_real_node, steps))

    def tend(self, states: list[State]) -> bool:
        return False

    def observe(self, actor: Actor) -> State:
        state = super().observe(actor)
        return state | {"pods": [summary(actor, pod) for pod in state["pods"]]}


def for_real_node(step: Step) -> Step:
    """Completes the pod in a step, so that a real node can run it."""
    is_new_pod = step.verb == "create" and step.target.startswith("pods/")
    body = step.body | {"spec": SPEC_DEFAULTS | step.body["spec"]} if is_new_pod else step.body
    return step._replace(body=with_commands(body))


def with_commands(value: Json) -> Json:
    """Makes a container of each `sh: SCRIPT`."""
    if isinstance(value, list):
        return list(map(with_commands, value))
    if not isinstance(value, dict):
        return value
    members = {key: with_commands(member) for key, member in value.items()}
    if script := members.pop("sh", None):
        return {"name": "c", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", script]} | members
    return members


def summary(actor: Actor, pod: Json) -> Json:
    """The pod's status, and under `logs` how often each container has printed each line."""
    name, logs = pod["metadata"]["name"], {}
    for kind in ("initContainer", "container", "ephemeralContainer"):
        for container in pod["status"].get(f"{kind}Statuses", []):
            if waiting := pick(container, "state.waiting"):
                waiting.pop("message", None)
                continue
            answer = actor.client.ask("GET", actor.path(f"pods/{name}/log?container={container['name']}"))
            lines = answer.data.decode(errors="replace").splitlines() if answer.ok else [f"HTTP {answer.code}"]
            logs[container["name"]] = dict(Counter(lines))
    status = json.loads(json.dumps(pod["status"]), object_hook=lambda o: {k: o[k] for k in o.keys() - INCOMPARABLE})
    return {"metadata": {"name": name}, "status": status, "logs": logs}
