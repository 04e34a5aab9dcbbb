"""Runs commands. `run` expects a success, `attempt` allows a failure, and `start` leaves the waiting to the caller.

Further options, such as `cwd`, `env` and `stdout`, go to `subprocess.Popen`.
"""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .settings import PATIENCE

type Word = str | int | Path

# The default for the seconds after which a command is killed.
TIMEOUT = 20 * PATIENCE


class CommandFailed(AssertionError):
    """A command that had to succeed has exited with another code than 0."""


@dataclass(frozen=True)
class Result:
    command: str
    code: int
    stdout: str
    stderr: str

    @property
    def output(self) -> str:
        return self.stdout + self.stderr

    def checked(self) -> str:
        """Returns the standard output of a command that has succeeded."""
        if self.code != 0:
            raise CommandFailed(f"`{self.command}` exits with {self.code}:\n{self.output}")
        return self.stdout


def run(*words: Word, given: str = "", timeout: float | None = TIMEOUT, **options: Any) -> str:
    """Runs a command that must succeed, and returns its standard output. `given` is its standard input."""
    return attempt(*words, given=given, timeout=timeout, **options).checked()


def attempt(*words: Word, given: str = "", timeout: float | None = TIMEOUT, **options: Any) -> Result:
    options.setdefault("stdin", subprocess.PIPE if given else subprocess.DEVNULL)
    return finish(start(*words, **options), given, timeout)


def start(*words: Word, **options: Any) -> subprocess.Popen[str]:
    """Starts a command, by default with a pipe for each of its three streams."""
    streams: dict[str, Any] = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    return subprocess.Popen([str(word) for word in words], text=True, errors="replace", **(streams | options))


def finish(process: subprocess.Popen[str], given: str = "", timeout: float | None = TIMEOUT) -> Result:
    """Waits for the end of a command. After the timeout or an interruption, the command is killed."""
    try:
        stdout, stderr = process.communicate(given or None, timeout)
    finally:
        process.kill()
        process.wait()
    assert isinstance(process.args, list)
    return Result(" ".join(process.args), process.returncode, stdout or "", stderr or "")


@contextmanager
def uninterrupted() -> Iterator[None]:
    """Protects a clean-up from a second Ctrl-C. Its commands also need `start_new_session`."""
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    handlers = {number: signal.signal(number, lambda *_: None) for number in numbers}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
