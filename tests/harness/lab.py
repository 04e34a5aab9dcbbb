"""A `skiff lab`, and the processes that a test starts for it."""

import json
import os
import shutil
import subprocess
import threading
from pathlib import Path
from typing import Any, Self

from . import commands
from .commands import Result, Word
from .directories import claim
from .preparation import require_program, require_root
from .settings import PATIENCE, SKIFF

type Object = dict[str, Any]

# Seconds for a command that must succeed.
TIMEOUT = 4 * PATIENCE


class Lab:
    """Use it in a `with` statement. `up` starts the machines, and the end of the statement removes them.

    The lab's files are below `home`. The machines' logs stay in `logs`, which by default is the same directory.
    """

    def __init__(self, home: Path, logs: Path | None = None, skiff: Path = SKIFF) -> None:
        require_root()
        require_program(skiff)
        self.home = home
        self.logs = logs or home
        self.skiff = skiff
        self.directory = home / "lab"
        self.kubeconfig = self.directory / "admin.kubeconfig"
        self.environment = os.environ | {
            "PATH": f"{home / 'bin'}:{os.environ['PATH']}",
            "SKIFF_LAB_DIR": str(self.directory),
            "KUBECONFIG": str(self.kubeconfig),
        }
        self.is_closed = False
        self._lock = threading.Lock()
        self._processes: list[subprocess.Popen[str]] = []

        self._claim = claim(home)
        self._link_programs()
        self.logs.mkdir(parents=True, exist_ok=True)
        for log in self.logs.glob("*.log"):
            log.unlink()
        # A run that was killed with SIGKILL has left its lab.
        self._remove_machines()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def up(self, *flags: Word) -> None:
        self.lab("up", *flags)

    def close(self) -> None:
        """Ends the started processes, keeps the machines' logs, and removes the lab."""
        with commands.uninterrupted(), self._claim:
            with self._lock:
                self.is_closed = True
            for process in self._processes:
                process.kill()
                process.wait()
            try:
                for log in self.directory.glob("*.log"):
                    shutil.copy(log, self.logs)
            finally:
                self._remove_machines()

    def start(self, *words: Word, **options: Any) -> subprocess.Popen[str]:
        """Starts a command that ends with the lab at the latest. `skiff` and `skiffctl` are the programs under test."""
        with self._lock:
            if self.is_closed:
                raise RuntimeError("the lab is closed")
            # In a session of its own, the command does not get the user's Ctrl-C.
            process = commands.start(*words, env=self.environment, start_new_session=True, **options)
            self._processes = [process, *(other for other in self._processes if other.returncode is None)]
        return process

    def attempt(self, *words: Word) -> Result:
        """Runs a command that may fail."""
        return commands.finish(self.start(*words))

    def run(self, *words: Word, given: str = "") -> str:
        """Runs a command that must succeed, and returns its standard output."""
        return commands.finish(self.start(*words), given, TIMEOUT).checked()

    def lab(self, *arguments: Word) -> str:
        return self.run("skiff", "lab", *arguments)

    def machine(self, name: str) -> Object:
        """Returns a machine's entry in `skiff lab status`."""
        machines: list[Object] = json.loads(self.lab("status", "-o", "json"))["machines"]
        return next(machine for machine in machines if machine["name"] == name)

    def create(self, *objects: Object) -> None:
        self.run("skiffctl", "create", "-f", "-", given="\n---\n".join(map(json.dumps, objects)))

    def get(self, *arguments: str) -> Object:
        return dict(json.loads(self.run("skiffctl", "get", *arguments, "-o", "json")))

    def items(self, *arguments: str) -> list[Object]:
        return list(self.get(*arguments)["items"])

    def _link_programs(self) -> None:
        # Under the name skiffctl, the program skiff is also the client.
        neighbour = self.skiff.with_name("skiffctl")
        programs = {"skiff": self.skiff, "skiffctl": neighbour if neighbour.exists() else self.skiff}
        (self.home / "bin").mkdir(exist_ok=True)
        for name, program in programs.items():
            link = self.home / "bin" / name
            link.unlink(missing_ok=True)
            link.symlink_to(program)

    def _remove_machines(self) -> None:
        if self.directory.exists():
            commands.run(self.skiff, "lab", "down", "--dir", self.directory, env=self.environment, start_new_session=True)
