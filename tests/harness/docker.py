"""Runs the `dockerd` and `containerd` that are in PATH, apart from the machine's own Docker.

The two daemons get their own sockets and data directories. Use them only in a network namespace of your own, because
this Docker removes the bridge `docker0` there.
"""

import subprocess
from pathlib import Path

from . import commands
from .waiting import eventually

START_SECONDS = 60


class OwnDocker:
    def __init__(self, directory: Path, logs: Path) -> None:
        self.directory = directory
        self.logs = logs
        self.socket = directory / "docker.sock"
        self.containerd_socket = directory / "containerd.sock"
        self.daemons: dict[str, subprocess.Popen[str]] = {}

    def start(self, *images: str) -> None:
        """Starts both daemons, and copies the images from the machine's own Docker."""
        self.directory.mkdir()
        self.start_containerd()
        self.start_dockerd()
        archive = self.directory / "images.tar"
        commands.run("docker", "save", "--output", archive, *images)
        self.run("load", "--input", archive)

    def start_containerd(self) -> None:
        # Docker's packages also turn off the plug-in that only a kubelet needs.
        settings = self.directory / "containerd.toml"
        settings.write_text(f"""
            version = 2
            root = "{self.directory}/containerd"
            state = "{self.directory}/containerd-state"
            disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
            grpc.address = "{self.containerd_socket}"
        """)
        self.spawn("containerd", "--config", settings)
        self.wait_until_succeeds("ctr", "--address", self.containerd_socket, "version")

    def start_dockerd(self) -> None:
        settings = self.directory / "daemon.json"
        settings.write_text('{"bridge": "none", "iptables": false, "ip-forward": false}')
        self.spawn(
            "dockerd",
            f"--config-file={settings}",
            f"--host=unix://{self.socket}",
            f"--containerd={self.containerd_socket}",
            f"--data-root={self.directory}/data",
            f"--exec-root={self.directory}/exec",
            f"--pidfile={self.directory}/docker.pid",
        )
        self.wait_until_succeeds("docker", f"--host=unix://{self.socket}", "version")

    def stop(self) -> None:
        """Stops both daemons. Docker stops its containers first."""
        for name in ("dockerd", "containerd"):
            if name in self.daemons:
                self.stop_daemon(name)

    def stop_daemon(self, name: str) -> None:
        daemon = self.daemons.pop(name)
        daemon.terminate()
        daemon.wait()

    def run(self, *arguments: str | Path) -> str:
        """Runs the command `docker` against this Docker, and returns the output."""
        return commands.run("docker", f"--host=unix://{self.socket}", *arguments).strip()

    def spawn(self, program: str, *arguments: str | Path) -> None:
        with open(self.logs / f"own-{program}.log", "a") as log:
            # In a new session, Ctrl-C does not reach the daemon, which is still needed for the clean-up.
            self.daemons[program] = commands.start(
                program, *arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def wait_until_succeeds(self, *command: str | Path) -> None:
        what = f"the start of Docker and containerd, whose logs are in {self.logs}"
        eventually(what, lambda: commands.run(*command), seconds=START_SECONDS, tolerates=(commands.CommandFailed,))
