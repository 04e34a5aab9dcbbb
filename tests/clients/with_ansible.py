"""Driver for Ansible's collection kubernetes.core, by ad hoc commands."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

ENVIRONMENT = os.environ | {
    "ANSIBLE_HOME": f"{sys.prefix}/home",
    "ANSIBLE_REMOTE_TEMP": f"{sys.prefix}/home/tmp",
    "ANSIBLE_LOAD_CALLBACK_PLUGINS": "1",
    "ANSIBLE_STDOUT_CALLBACK": "ansible.posix.json",
    "ANSIBLE_PIPELINING": "1",
    "LC_ALL": "C.UTF-8",
}


def task(module: str, **options: object) -> dict[str, Any]:
    command = [f"{sys.prefix}/bin/ansible", "localhost", "-m", f"kubernetes.core.{module}", "-a", json.dumps({"namespace": "default", **options})]
    done = subprocess.run(command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False)
    result = json.loads(done.stdout)["plays"][0]["tasks"][0]["hosts"]["localhost"]
    # A command's exit code fails the task, but is a result here.
    assert done.returncode == 0 or "return_code" in result, result
    return result


def apply(name: str, value: str) -> str:
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": value}}
    return task("k8s", definition=body, apply=True, server_side_apply={"field_manager": "clients"}, wait=True)["result"]["data"]["a"]


def perform(step: str, name: str, script: str) -> str | None:
    match step:
        case "kubeconfig":
            return task("k8s_info", kind="Namespace", name="default")["resources"][0]["status"]["phase"]
        case "apply":
            return f"{apply(name, '1')} {apply(name, '2')}"
        case "logs":
            return task("k8s_log", name="counter")["log"]
        case "exec":
            # The module has no stdin; k8s_cp uses it.
            return "{stdout}{stderr}{rc}".format(**task("k8s_exec", pod="box", command=shlex.join(["sh", "-c", f"echo hello | ({script})"])))
        case "copy-to":
            task("k8s_cp", pod="box", local_path=os.path.abspath("source/data"), remote_path=f"/files/{name}/data")
        case "copy-from":
            task("k8s_cp", pod="box", local_path=os.path.abspath(f"{name}/data"), remote_path="/files/source/data", state="from_pod")
    return None


for line in sys.stdin:
    step, name, script = line.rstrip("\n").split("\t")
    if (result := perform(step, name, script)) is not None:
        Path(name, "data").write_text(result)
    print("done", flush=True)
