"""Runs a real agent with one pod in a lab, and notes what played nodes have to imitate."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.directories import scratch_directory
from harness.lab import Lab

NODE, IMAGE = "node-1", "skiff-example/busybox:latest"
POLICY = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy",
          "rules": [{"level": "Metadata", "userGroups": ["system:nodes"], "verbs": ["watch"]}]}


@dataclass
class Agent:
    # The URLs of its open watches, its Node and its running pod.
    watches: list[str]
    node: Any
    pod: Any


def open_watches(audit_log: Path) -> list[str]:
    newest = {event["auditID"]: event for event in map(json.loads, audit_log.read_text().splitlines())}
    urls = [event["requestURI"] for event in newest.values() if event["stage"] == "ResponseStarted"]
    return [re.sub(r"&(resourceVersion|timeoutSeconds)=\d+", "", url) for url in urls]


def observe(program: Path) -> Agent:
    with scratch_directory("skiff-growth-") as directory, Lab(directory, skiff=program) as lab:
        policy, log = directory / "policy", directory / "audit"
        policy.write_text(json.dumps(POLICY))
        lab.environment |= {"SKIFF_AUDIT_POLICY_FILE": str(policy), "SKIFF_AUDIT_LOG_PATH": str(log)}
        lab.up("--nodes=1")
        lab.run("skiffctl", "run", "one", f"--image={IMAGE}", "--image-pull-policy=Never", "--", "sleep", "900")
        lab.run("skiffctl", "wait", "pod/one", "--for=condition=Ready", "--timeout=100s")
        return Agent(open_watches(log), lab.get("node", NODE), lab.get("pod", "one"))
