#!/usr/bin/env python3
"""Records the data directory and a backup of a released Skiff in tests/releases/COMMIT.tar.xz.

Usage, as root: tests/releases/record.py PROGRAM COMMIT

The release runs in a temporary lab, whose machines have their own network namespaces.
README.md describes the archive.
"""

import base64
import json
import os
import shutil
import stat
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

type Object = dict[str, Any]

HERE = Path(__file__).resolve().parent
MAX_BYTES = 300_000
TIMEOUT_SECONDS = 300
WAIT_SECONDS = 120
# The time in which the controllers of the release react to the last change.
SETTLE_SECONDS = 10
# This release cannot create CRDs.
WITHOUT_CUSTOM_RESOURCES = "defd02e"
# These releases keep the emptyDir volumes of finished pods.
KEEP_SCRATCH_FILES = ("defd02e", "6608394")
# Objects of these resources expire, or are rewritten by a master.
VOLATILE_RESOURCES = ("events", "leases", "endpoints", "endpointslices")
VOLATILE_METADATA = ("resourceVersion", "managedFields", "generation", "selfLink")


class Lab:
    """A lab with the machines master-1 and node-1."""

    def __init__(self, program: Path, work: Path) -> None:
        self.program = str(program)
        self.work = work
        self.master = work / "lab/master-1"
        self.node = work / "lab/node-1"

    def run(self, *arguments: str) -> str:
        """Runs `skiff lab`, and returns its output."""
        command = [self.program, "lab", "--dir", str(self.work / "lab"), *arguments]
        variables = {name: text for name, text in os.environ.items() if not name.startswith("SKIFF_")}
        done = subprocess.run(
            command, env=variables, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_SECONDS
        )
        return done.stdout

    def on_master(self, *command: str) -> str:
        variables = [f"SKIFF_DATA_DIR={self.master}", f"KUBECONFIG={self.master}/admin.kubeconfig"]
        return self.run("exec", "master-1", "--", "env", "-C", str(self.work), *variables, *command)

    def skiff(self, *arguments: str) -> str:
        return self.on_master(self.program, *arguments)

    def kubectl(self, *arguments: str) -> str:
        return self.on_master("kubectl", "--cache-dir", str(self.work / "cache"), *arguments)

    def get(self, path: str) -> Object:
        found: Object = json.loads(self.kubectl("get", "--raw", path))
        return found

    def help(self, *command: str) -> str:
        """Returns the help of a command, which is empty if the release lacks the command."""
        line = [self.program, *command, "--help"]
        return subprocess.run(line, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS).stdout


def wait(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"the release has not produced {what} within {WAIT_SECONDS} seconds")
        time.sleep(0.5)


def create_objects(lab: Lab, commit: str) -> None:
    lab.kubectl("create", "namespace", "shop")
    wait("a default account", lambda: bool(lab.get("/api/v1/namespaces/shop/serviceaccounts")["items"]))
    documents = (HERE / "objects.yaml").read_text().split("\n---\n")
    if commit == WITHOUT_CUSTOM_RESOURCES:
        documents = [document for document in documents if "kind: CustomResourceDefinition" not in document]
    objects = lab.work / "objects.yaml"
    objects.write_text("\n---\n".join(documents))
    lab.kubectl("create", "--validate=false", "-n", "shop", "-f", str(objects))
    if commit != WITHOUT_CUSTOM_RESOURCES:
        wait("the CRD's API", lambda: "example.com" in lab.kubectl("api-versions"))
        widget = {
            "apiVersion": "example.com/v1",
            "kind": "Widget",
            "metadata": {"name": "gear"},
            "spec": {"teeth": 9007199254740993, "ratio": 0.25, "names": ["Zahnrad", "歯車"]},
        }
        file = lab.work / "widget.json"
        file.write_text(json.dumps(widget))
        lab.kubectl("create", "--raw", "/apis/example.com/v1/namespaces/shop/widgets", "-f", str(file))
    lab.skiff("token", "create", "--ttl", "36500d")
    if lab.help("user", "add"):
        lab.skiff("user", "add", "student")

    def phases() -> list[str]:
        pods = lab.get("/api/v1/namespaces/shop/pods")["items"]
        return [pod["status"].get("phase") for pod in pods]

    wait("a finished pod and a daemon pod", lambda: {"Succeeded", "Running"} <= set(phases()))

    # Kubernetes now deletes the finished pod and the daemon pod, but the first releases keep them.
    lab.kubectl("taint", "node", "node-1", "reserved=yes:NoSchedule", "draining=yes:NoExecute")
    time.sleep(SETTLE_SECONDS)
    update = {"spec": {"template": {"metadata": {"annotations": {"version": "2"}}}}}
    lab.kubectl("patch", "-n", "shop", "daemonset", "daemon", "--type=merge", "-p", json.dumps(update))
    time.sleep(SETTLE_SECONDS)


def is_recorded(resource: str, item: Object) -> bool:
    """Returns whether the user owns the object, so that no later release may change it."""
    metadata = item["metadata"]
    if "deletionTimestamp" in metadata or metadata["name"] == "kube-root-ca.crt":
        return False
    return (
        resource in ("nodes", "persistentvolumes")
        or metadata.get("namespace", metadata["name"]) in ("shop", "student", "widgets.example.com")
        or is_lasting_token(item)
    )


def is_lasting_token(item: Object) -> bool:
    """The lab's own join token expires soon, and a master then deletes it. The recorded token lasts a century."""
    if item.get("type") != "bootstrap.kubernetes.io/token":
        return False
    expiry_year = int(base64.b64decode(item["data"]["expiration"])[:4])
    return expiry_year > time.gmtime().tm_year + 50


def read_objects(lab: Lab) -> dict[str, list[Object]]:
    """Returns the user's objects, by the path of their collection."""
    versions = [group["preferredVersion"]["groupVersion"] for group in lab.get("/apis")["groups"]]
    prefixes = ["/api/v1"] + [f"/apis/{version}" for version in versions if "metrics" not in version]
    collections = {}
    for prefix in prefixes:
        for resource in lab.get(prefix)["resources"]:
            name = resource["name"]
            if not {"list", "create"} <= set(resource["verbs"]) or name in VOLATILE_RESOURCES:
                continue
            items = [item for item in lab.get(f"{prefix}/{name}")["items"] or [] if is_recorded(name, item)]
            for item in items:
                for field in ("apiVersion", "kind", "status"):
                    item.pop(field, None)
                for field in VOLATILE_METADATA:
                    item["metadata"].pop(field, None)
                if name == "nodes":
                    # The controllers taint a node that does not run.
                    del item["spec"]
            if items:
                collections[f"{prefix}/{name}"] = items
    return collections


def read_files(root: Path) -> dict[str, Object]:
    files = {}
    for path in sorted(root.rglob("*")):
        status = path.lstat()
        content = b""
        if stat.S_ISLNK(status.st_mode):
            content = os.fsencode(path.readlink())
        elif stat.S_ISREG(status.st_mode):
            content = path.read_bytes()
        owner = [status.st_uid, status.st_gid]
        files[str(path.relative_to(root))] = {"mode": status.st_mode, "owner": owner, "content": list(content)}
    return files


def record(lab: Lab, commit: str) -> Object:
    """Fills the lab, backs it up and stops it. Returns the manifest."""
    lab.run("up", "--masters", "1", "--nodes", "1")
    create_objects(lab, commit)
    if lab.help("key", "recovery"):
        lab.skiff("key", "recovery", str(lab.work / "recovery.key"))
    has_volumes = "--volumes" in lab.help("backup")
    lab.skiff("backup", *(["--volumes"] if has_volumes else []), str(lab.work / "backup"))

    machines = json.loads(lab.run("status", "-o", "json"))["machines"]
    volume = lab.get("/api/v1/namespaces/shop/persistentvolumeclaims/data")["spec"]["volumeName"]
    scratch_files = [str(path.relative_to(lab.node)) for path in lab.node.glob("pods/*/volumes/scratch/result")]
    manifest = {
        "address": next(machine["address"] for machine in machines if machine["name"] == "master-1"),
        "objects": read_objects(lab),
        "volume": volume,
        "files": read_files(lab.node / "volumes" / volume),
        "backupHasVolumes": has_volumes,
        "scratchFiles": scratch_files,
    }
    if not manifest["files"] or (commit in KEEP_SCRATCH_FILES and not scratch_files):
        sys.exit(f"the files of the pod `writer` are missing in {lab.node}")
    lab.run("stop", "node-1", "master-1")
    return manifest


def without_leftovers(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leaves out logs, and the kubeconfig, which a master writes again."""
    return None if member.name.endswith((".log", "admin.kubeconfig")) else member


def pack(lab: Lab, archive: Path) -> None:
    members = {name: lab.work / name for name in ("manifest.json", "backup", "recovery.key")}
    members |= {"master": lab.master, "node/volumes": lab.node / "volumes", "node/pods": lab.node / "pods"}
    with tarfile.open(archive, "w:xz", preset=9) as tar:
        for name, path in members.items():
            if path.exists():
                tar.add(path, name, filter=without_leftovers)


def main() -> None:
    if len(sys.argv) != 3 or os.geteuid() != 0:
        sys.exit(__doc__)
    commit = sys.argv[2]
    work = Path(tempfile.mkdtemp(prefix="skiff-release-"))
    lab = Lab(Path(sys.argv[1]).resolve(), work)
    archive = work / f"{commit}.tar.xz"
    print(f"recording in {work}, which is kept after a failure", flush=True)
    try:
        manifest = record(lab, commit)
        (work / "manifest.json").write_text(json.dumps(manifest))
        pack(lab, archive)
    finally:
        lab.run("down")

    size = archive.stat().st_size
    if size > MAX_BYTES:
        sys.exit(f"{archive} has {size} bytes, but the limit is {MAX_BYTES}; find out what has grown")
    shutil.move(archive, HERE / archive.name)
    subprocess.run(["rm", "-rf", "--one-file-system", "--", work], check=True, timeout=TIMEOUT_SECONDS)
    print(f"wrote {HERE / archive.name}, {size} bytes")


if __name__ == "__main__":
    main()
