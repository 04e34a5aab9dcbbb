"""A lab of two nodes, and the processes that the runner starts for it."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

from wire import PATIENCE

# Faults strike the servers' node, so that the runner keeps its way to the clients.
CLIENT_NODE, SERVER_NODE = "node-1", "node-2"
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def ignore_signals() -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def exit_on_signal(number: int, _: object) -> None:
    """Unwinds the main thread once, so that a second Ctrl-C does not interrupt the clean-up."""
    ignore_signals()
    raise SystemExit(128 + number)


class Lab:
    def __init__(self, skiff: Path, results: Path) -> None:
        self.skiff, self.results, self.directory = skiff, results, results / "lab"
        self.environment = os.environ | {
            "SKIFF_LAB_DIR": str(self.directory),
            "KUBECONFIG": str(self.directory / "admin.kubeconfig"),
        }
        self.lock = threading.Lock()
        self.processes: list[subprocess.Popen[str]] = []
        self.is_closed = False
        results.mkdir(parents=True, exist_ok=True)
        self.claim = (results / "lock").open("w")
        try:
            fcntl.flock(self.claim, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit(f"error: another run uses {results}; wait for it, or choose another with --results") from None
        for log in results.glob("*.log"):
            log.unlink()

    def up(self) -> None:
        for number in STOP_SIGNALS:
            signal.signal(number, exit_on_signal)
        # A run that was killed with SIGKILL has left its lab.
        if self.directory.exists():
            self.lab("down")
        self.lab("up", "--nodes", "2")

    def close(self) -> None:
        """Ends the runner's processes, keeps the machines' logs, and removes the lab."""
        ignore_signals()
        with self.lock:
            self.is_closed = True
        for process in self.processes:
            process.kill()
            process.wait()
        try:
            for log in self.directory.glob("*.log"):
                shutil.copy(log, self.results)
        finally:
            down = [str(self.skiff), "lab", "down"]
            done = subprocess.run(down, env=self.environment, capture_output=True, text=True, start_new_session=True, check=False)
        if done.returncode:
            raise SystemExit(f"error: {done.stderr}repeat `{self.skiff} lab down --dir {self.directory}`")

    def start(self, program: str, *arguments: str) -> subprocess.Popen[str]:
        """Starts skiff, skiffctl or an absolute path in a session of its own, where Ctrl-C does not reach it."""
        with self.lock:
            if self.is_closed:
                raise RuntimeError("the lab is closed")
            process = subprocess.Popen(
                [self.skiff if program == "skiff" else self.skiff.parent / program, *arguments],
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
            self.processes = [process, *(other for other in self.processes if other.returncode is None)]
        return process

    def run(self, program: str, *arguments: str, given: str = "") -> str:
        process = self.start(program, *arguments)
        output, errors = process.communicate(given, timeout=4 * PATIENCE)
        if process.returncode:
            raise RuntimeError(f"{program} {' '.join(arguments)}: {errors.strip()}")
        return output

    def lab(self, *arguments: str) -> None:
        self.run("skiff", "lab", *arguments)

    def create(self, *objects: dict[str, Any]) -> None:
        self.run("skiffctl", "create", "-f", "-", given="\n---\n".join(map(json.dumps, objects)))

    def items(self, *arguments: str) -> list[dict[str, Any]]:
        return list(json.loads(self.run("skiffctl", "get", *arguments, "-o", "json"))["items"])

    def keep_mesh_logs(self) -> None:
        for pod in self.items("pods", "-n", "kube-system", "-l", "app.kubernetes.io/name=skiff-mesh"):
            log = self.start("skiffctl", "--request-timeout=2s", "-n", "kube-system", "logs", pod["metadata"]["name"])
            # A node without power gives no log; its last one stays.
            try:
                if text := log.communicate(timeout=3)[0]:
                    (self.results / f"mesh-{pod['spec']['nodeName']}.log").write_text(text)
            except subprocess.TimeoutExpired:
                log.kill()
