"""Skiff with a Docker of its own. The Docker, and the containerd of both sides, are the first ones in PATH."""

from pathlib import Path

from compare.control_planes import Skiff, until
from compare.real_nodes import IMAGE, SkiffInLab
from harness.commands import run
from harness.docker import OwnDocker
from harness.namespaces import PRIVATE_ADDRESS
from harness.settings import SKIFF


class SkiffWithDocker(Skiff):
    def __init__(self, data: Path, logs: Path) -> None:
        super().__init__(data, logs)
        self.docker = OwnDocker(data / "docker", logs)
        self.socket_flag = f"--docker-socket={self.docker.socket}"


class SkiffInLabWithDocker(SkiffWithDocker, SkiffInLab):
    def start_api(self, *flags: str) -> None:
        self.docker.start(IMAGE)
        super().start_api(self.socket_flag, *flags)

    def stop(self) -> None:
        try:
            super().stop()
        finally:
            self.docker.stop()


class SkiffUp(SkiffWithDocker):
    """A master and a node in one process, as a user runs them on a single machine."""

    pods_per_shim = 1

    def start_api(self) -> None:
        self.docker.start(IMAGE)
        self.spawn(SKIFF, "up", f"--data-dir={self.data}/skiff", f"--node-ip={PRIVATE_ADDRESS}", self.socket_flag,
                   f"--pods-per-shim={self.pods_per_shim}")
        until("Skiff's kubeconfig", lambda: self.read_kubeconfig(self.data / "skiff/admin.kubeconfig"))
        until("Skiff", self.is_ready)

    def stop(self) -> None:
        super().stop()
        try:
            run(SKIFF, "down", f"--data-dir={self.data}/skiff", self.socket_flag)
        finally:
            self.docker.stop()


class SkiffUpSharingShims(SkiffUp):
    name = "sharing"
    pods_per_shim = 8
