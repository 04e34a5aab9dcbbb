"""A lab of two nodes, with the means to run writers, to make backups and to observe pauses."""

import json
import os
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from lab import STOP_SIGNALS, Lab
from wire import PATIENCE, SLOWDOWN

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[1] / "target"
SKIFF = Path(os.environ.get("SKIFF") or TARGET / "release/skiff").absolute()
# This image has PostgreSQL with pgbench, Redis, and Python with modules for SQLite and Redis.
IMAGE = "skiff-test/scenes:v1"
# The probe for the programs of in_pods/. A TCP probe would not do, because the kernel answers it for a paused pod.
HTTP_PROBE = {"httpGet": {"port": 8080}}
PAUSE_LIMIT = "skiff.dev/pause-limit"


def eventually(what, check, seconds=PATIENCE):
    """Repeats `check` until it returns something true, and returns that."""
    deadline = time.monotonic() + seconds
    while not (result := check()):
        assert time.monotonic() < deadline, f"{what}: not within {seconds} s"
        time.sleep(0.1)
    return result


def python_command(program, *arguments):
    """Returns the command that runs a program of in_pods/ in a pod."""
    return ["python3", "-B", f"/code/{program}.py", *arguments]


def count_paused(pods):
    command = ["docker", "inspect", "--format={{.State.Paused}}", *(pod.container_id for pod in pods)]
    return subprocess.check_output(command, text=True).split().count("true")


@dataclass(frozen=True)
class Pod:
    name: str
    container_id: str


@dataclass(frozen=True)
class Result:
    code: int
    # Standard output, followed by standard error.
    output: str

    @classmethod
    def wait_for(cls, process):
        output, errors = process.communicate(timeout=20 * PATIENCE)
        return cls(process.returncode, output + errors)


class BackupLab(Lab):
    def __init__(self, name):
        assert os.geteuid() == 0, "a lab needs root"
        assert os.access(SKIFF, os.X_OK), f"{SKIFF} is missing; run `make build`"
        super().__init__(SKIFF, TARGET / "backups")
        self.logs = self.results / "logs" / name
        # A directory for backups and exports, which is emptied after each test.
        self.files = self.results / "files"
        self.docker_events = self.results / "docker-events.log"
        self.environment["PATH"] = f"{SKIFF.parent}:{os.environ['PATH']}"

    def up(self, *flags):
        # pytest stops and runs its clean-up only after a KeyboardInterrupt.
        for number in STOP_SIGNALS:
            signal.signal(number, signal.default_int_handler)
        # A run that was killed with SIGKILL has left its lab and its files.
        if self.directory.exists():
            self.lab("down")
        self.clear_files()

        with self.docker_events.open("w") as log:
            command = ["docker", "events", "--filter=event=pause", "--filter=event=unpause", "--format={{json .}}"]
            self.processes.append(subprocess.Popen(command, stdout=log, text=True))
        self.lab("up", "--nodes", "2", *flags)
        programs = {file.name: file.read_text() for file in HERE.glob("in_pods/*.py")}
        self.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": programs})

    def close(self):
        try:
            super().close()
        finally:
            self.logs.mkdir(parents=True, exist_ok=True)
            for log in self.results.glob("*.log"):
                log.replace(self.logs / log.name)
            self.clear_files()
            self.claim.close()

    def clear_files(self):
        self.files.mkdir(exist_ok=True)
        for file in self.files.iterdir():
            file.unlink()

    def create_claim(self, name, storage_class="local", **spec):
        access_mode = "ReadWriteMany" if storage_class == "shared" else "ReadWriteOnce"
        spec |= {"storageClassName": storage_class, "accessModes": [access_mode], "resources": {"requests": {"storage": "4Gi"}}}
        self.create({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})

    def set_pause_limit(self, claim, limit):
        self.run("skiffctl", "annotate", "pvc", claim, f"{PAUSE_LIMIT}={limit}", "--overwrite")

    def volume_of(self, claim):
        return self.get("pvc", claim)["spec"]["volumeName"]

    def directory_of(self, claim):
        """Returns the directory with the claim's files, which is LAB/NODE/volumes/VOLUME."""
        [directory] = self.directory.glob(f"node-*/volumes/{self.volume_of(claim)}")
        return directory

    def get(self, kind, name):
        return json.loads(self.run("skiffctl", "get", kind, name, "-o", "json"))

    def start_pod(self, name, command, claims=(), node="node-1", startup=HTTP_PROBE, liveness=None, readiness=None):
        """Runs a pod with each claim at /CLAIM, and waits until it is ready. One slow answer fails a probe."""
        container = {
            "name": "main",
            "image": IMAGE,
            "imagePullPolicy": "Never",
            "command": command,
            "volumeMounts": [{"name": volume, "mountPath": f"/{volume}"} for volume in [*claims, "code"]],
        }
        for field, probe, failures in [("startupProbe", startup, 600), ("livenessProbe", liveness, 1), ("readinessProbe", readiness, 1)]:
            if probe:
                container[field] = {**probe, "periodSeconds": 1, "timeoutSeconds": SLOWDOWN, "failureThreshold": failures}
        volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
        spec = {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 1,
            # PostgreSQL refuses to run as root.
            "securityContext": {"runAsUser": 65534, "runAsGroup": 65534},
            "containers": [container],
            "volumes": [*volumes, {"name": "code", "configMap": {"name": "code"}}],
        }
        self.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

        waited = self.attempt("skiffctl", "wait", f"pod/{name}", "--for=condition=Ready", f"--timeout={3 * PATIENCE}s")
        assert waited.code == 0, self.attempt("skiffctl", "describe", "pod", name).output + self.attempt("skiffctl", "logs", name).output
        [status] = self.get("pod", name)["status"]["containerStatuses"]
        return Pod(name, status["containerID"].removeprefix("docker://"))

    def assert_undisturbed(self, *pods):
        """Asserts that the pods run in their first containers, and that no probe has failed since their start."""
        assert count_paused(pods) == 0
        failures = [event["message"] for event in self.items("events") if event.get("reason") == "Unhealthy"]
        assert [message for message in failures if not message.startswith("Startup")] == []
        for pod in pods:
            [status] = self.get("pod", pod.name)["status"]["containerStatuses"]
            assert status["restartCount"] == 0, status
            assert "running" in status["state"], status

    def event_times(self, pod, action):
        """Returns the times at which Docker has done `pause` or `unpause` to the pod, in seconds since 1970."""
        # The text after the last line break is empty or incomplete.
        events = map(json.loads, self.docker_events.read_text().split("\n")[:-1])
        return [event["timeNano"] / 1e9 for event in events if event["Actor"]["ID"] == pod.container_id and event["Action"] == action]

    def attempt(self, program, *arguments):
        """Runs skiff or skiffctl, which may fail."""
        return Result.wait_for(self.start(program, *arguments))

    def start_backup(self, file):
        return self.start("skiff", "backup", str(file), "--data-dir", str(self.directory / "master-1"))

    def attempt_backup(self, file):
        return Result.wait_for(self.start_backup(file))

    def back_up(self, file):
        """Makes a backup that must succeed, and returns the command's output."""
        result = self.attempt_backup(file)
        assert result.code == 0, result.output
        return result.output

    def restore(self, file, *flags):
        return self.run("skiff", "restore", str(file), "--data-dir", str(self.directory / "master-1"), *flags)
