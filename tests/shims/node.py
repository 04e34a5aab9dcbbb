"""`skiff up` with a Docker of its own, and the means to look at that Docker's shims."""

import contextlib
import json
import os
import signal
import subprocess
from functools import partial
from pathlib import Path

from harness import commands, waiting
from harness.docker import OwnDocker
from harness.namespaces import PRIVATE_ADDRESS, has_private_network
from harness.settings import SKIFF, SKIFFCTL

IMAGE = "skiff-example/busybox:latest"
SHIM_SOCKETS = Path("/run/containerd/s")

eventually = partial(waiting.eventually, seconds=180, pause=0.2)


def shims():
    """Returns the process IDs of all shims."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            program = (process / "cmdline").read_text().split("\0")[0]
            if program.endswith("containerd-shim-runc-v2"):
                found.add(int(process.name))
    return found


def shim_sockets():
    return sorted(SHIM_SOCKETS.glob("*"))


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def pod_manifest(name, script="trap exit TERM; sleep 9999 & wait", **spec):
    container = {"name": "main", "image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", script]}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 5, **spec}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)


class Node:
    def __init__(self, directory, logs, pods_per_shim):
        # `stop` kills every shim that it can see. In a PID namespace of its own, pytest's parent is process 1.
        assert has_private_network() and os.getppid() == 1, "a node needs the namespaces of the fixture `isolated`"
        self.data = directory / "skiff"
        self.log = logs / "skiff.log"
        self.pods_per_shim = pods_per_shim
        self.docker = OwnDocker(directory / "docker", logs)
        self.flags = [f"--data-dir={self.data}", f"--docker-socket={self.docker.socket}"]
        self.process = None

    def start(self):
        self.docker.start(IMAGE)
        self.start_skiff()

    def start_skiff(self):
        command = [SKIFF, "up", *self.flags, f"--node-ip={PRIVATE_ADDRESS}", f"--pods-per-shim={self.pods_per_shim}"]
        with self.log.open("a") as log:
            self.process = commands.start(*command, stdin=subprocess.DEVNULL, stderr=log)
        assert self.process.stdout.readline().startswith("skiff: ready"), self.log.read_text()

    def kill_skiff(self):
        self.process.kill()
        self.process.wait()
        self.process = None

    def stop(self):
        try:
            if self.process:
                self.kill_skiff()
            if "containerd" not in self.docker.daemons:
                self.docker.start_containerd()
            commands.run(SKIFF, "down", *self.flags)
        finally:
            self.docker.stop()
            # Some tests break shims on purpose, and the next test must not count what these leave behind.
            for shim in shims():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(shim, signal.SIGKILL)
            for socket in shim_sockets():
                socket.unlink(missing_ok=True)

    def kubectl(self, *arguments, given=""):
        return commands.run(SKIFFCTL, f"--kubeconfig={self.data}/admin.kubeconfig", *arguments, given=given)

    def create(self, manifests):
        self.kubectl("create", "-f", "-", given=json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}))

    def pods(self):
        return {pod["metadata"]["name"]: pod for pod in json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]}

    def run_pods(self, manifests):
        """Creates the pods, and waits until all pods of the node are ready."""
        self.create(manifests)
        eventually("ready pods", lambda: all(map(is_ready, self.pods().values())))

    def status_of(self, pod):
        return self.pods()[pod]["status"]["containerStatuses"][0]

    def warnings(self):
        events = json.loads(self.kubectl("get", "events", "--field-selector=type=Warning", "-o", "json"))
        return [f"{event['involvedObject']['name']}: {event['message']}" for event in events["items"]]

    def pid_of(self, pod, container="main"):
        """Returns the process ID that Docker has for a running container. The sandbox's name is `/sandbox`."""
        filters = [f"--filter=label=skiff.pod.name={pod}", f"--filter=label=skiff.container={container}"]
        newest = self.docker.run("ps", "--quiet", *filters).split()[0]
        return int(self.docker.run("inspect", "--format={{.State.Pid}}", newest))
