"""A lab of two nodes, with the means to run writers, to make backups and to observe pauses."""

import json
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, override

from harness.commands import Result, Word, finish, run
from harness.lab import Lab, Object
from harness.preparation import prepare
from harness.settings import PATIENCE, SLOWDOWN, TARGET

HERE = Path(__file__).resolve().parent
RESULTS = TARGET / "backups"
# This image has PostgreSQL with pgbench, Redis, and Python with modules for SQLite and Redis.
IMAGE = "skiff-test/scenes:v1"
# The probe for the programs of in_pods/. A TCP probe would not do, because the kernel answers it for a paused pod.
HTTP_PROBE = {"httpGet": {"port": 8080}}
PAUSE_LIMIT = "skiff.dev/pause-limit"


def install_requirements() -> None:
    prepare("scripts/install-deps", "--backups")
    prepare("scripts/build-images", "--scenes")


def python_command(program: str, *arguments: str) -> list[str]:
    """Returns the command that runs a program of in_pods/ in a pod."""
    return ["python3", "-B", f"/code/{program}.py", *arguments]


def count_paused(pods: Iterable[Pod]) -> int:
    return run("docker", "inspect", "--format={{.State.Paused}}", *(pod.container_id for pod in pods)).split().count("true")


@dataclass(frozen=True)
class Pod:
    name: str
    container_id: str


class BackupLab(Lab):
    def __init__(self, name: str) -> None:
        super().__init__(RESULTS, logs=RESULTS / "logs" / name)
        self.docker_events = self.logs / "docker-events.log"
        # A directory for backups and exports. A run that was killed has left its files there.
        self.files = RESULTS / "files"
        self.clear_files()

    @override
    def up(self, *flags: Word) -> None:
        with self.docker_events.open("w") as log:
            self.start("docker", "events", "--filter=event=pause", "--filter=event=unpause", "--format={{json .}}", stdout=log)
        super().up("--nodes=2", *flags)
        programs = {file.name: file.read_text() for file in HERE.glob("in_pods/*.py")}
        self.create({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": programs})

    @override
    def close(self) -> None:
        try:
            super().close()
        finally:
            self.clear_files()

    def clear_files(self) -> None:
        self.files.mkdir(exist_ok=True)
        for file in self.files.iterdir():
            file.unlink()

    def create_claim(self, name: str, storage_class: str = "local", **spec: Any) -> None:
        access_mode = "ReadWriteMany" if storage_class == "shared" else "ReadWriteOnce"
        spec |= {"storageClassName": storage_class, "accessModes": [access_mode], "resources": {"requests": {"storage": "4Gi"}}}
        self.create({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})

    def set_pause_limit(self, claim: str, limit: str) -> None:
        self.run("skiffctl", "annotate", "pvc", claim, f"{PAUSE_LIMIT}={limit}", "--overwrite")

    def volume_of(self, claim: str) -> str:
        return str(self.get("pvc", claim)["spec"]["volumeName"])

    def directory_of(self, claim: str) -> Path:
        """Returns the directory with the claim's files, which is LAB/NODE/volumes/VOLUME."""
        [directory] = self.directory.glob(f"node-*/volumes/{self.volume_of(claim)}")
        return directory

    def start_pod(
        self,
        name: str,
        command: list[str],
        claims: Sequence[str] = (),
        node: str = "node-1",
        startup: Object | None = HTTP_PROBE,
        liveness: Object | None = None,
        readiness: Object | None = None,
    ) -> Pod:
        """Runs a pod with each claim at /CLAIM, and waits until it is ready. One slow answer fails a probe."""
        container: Object = {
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

    def assert_undisturbed(self, *pods: Pod) -> None:
        """Asserts that the pods run in their first containers, and that no probe has failed since their start."""
        assert count_paused(pods) == 0
        failures = [event["message"] for event in self.items("events") if event.get("reason") == "Unhealthy"]
        assert [message for message in failures if not message.startswith("Startup")] == []
        for pod in pods:
            [status] = self.get("pod", pod.name)["status"]["containerStatuses"]
            assert status["restartCount"] == 0, status
            assert "running" in status["state"], status

    def event_times(self, pod: Pod, action: str) -> list[float]:
        """Returns the times at which Docker has done `pause` or `unpause` to the pod, in seconds since 1970."""
        # The text after the last line break is empty or incomplete.
        events = map(json.loads, self.docker_events.read_text().split("\n")[:-1])
        return [event["timeNano"] / 1e9 for event in events if event["Actor"]["ID"] == pod.container_id and event["Action"] == action]

    def start_backup(self, file: Path) -> subprocess.Popen[str]:
        return self.start("skiff", "backup", file, "--data-dir", self.directory / "master-1")

    def attempt_backup(self, file: Path) -> Result:
        return finish(self.start_backup(file))

    def back_up(self, file: Path) -> str:
        """Makes a backup that must succeed, and returns the command's output."""
        result = self.attempt_backup(file)
        assert result.code == 0, result.output
        return result.output

    def restore(self, file: Path, *flags: str) -> str:
        return self.run("skiff", "restore", file, "--data-dir", self.directory / "master-1", *flags)
