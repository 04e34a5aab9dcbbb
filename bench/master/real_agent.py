"""Runs a real agent with one pod in a lab, and notes what played nodes have to imitate."""

import json
import os
import re
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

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
    with tempfile.TemporaryDirectory() as name:
        policy, log, lab, skiffctl = (Path(name, file) for file in ("policy", "audit", "lab", "skiffctl"))
        policy.write_text(json.dumps(POLICY))
        skiffctl.symlink_to(program)
        settings = {"SKIFF_AUDIT_POLICY_FILE": policy, "SKIFF_AUDIT_LOG_PATH": log, "SKIFF_LAB_DIR": lab,
                    "KUBECONFIG": lab / "admin.kubeconfig"}
        environment = os.environ | {key: str(path) for key, path in settings.items()}

        def run(*command: str | Path) -> bytes:
            return subprocess.run(command, env=environment, check=True, stdout=subprocess.PIPE).stdout

        try:
            run(program, "lab", "up", "--nodes=1")
            run(skiffctl, "run", "one", f"--image={IMAGE}", "--image-pull-policy=Never", "--", "sleep", "900")
            run(skiffctl, "wait", "pod/one", "--for=condition=Ready", "--timeout=120s")
            node, pod = (json.loads(run(skiffctl, "get", it, "-o=json")) for it in (f"node/{NODE}", "pod/one"))
            return Agent(open_watches(log), node, pod)
        finally:
            run(program, "lab", "down")
