"""A Bash that runs one command at a time, and keeps its variables and jobs between the commands."""

import contextlib
import os
import select
import shlex
import signal
import subprocess
from pathlib import Path

from harness.waiting import TimedOut, eventually

# Seconds between SIGTERM and SIGKILL.
GRACE_PERIOD = 5


class Failure(AssertionError):
    """A chapter's exercise did not go as the book says."""


class Shell:
    def __init__(self, directory: Path, environment: dict[str, str], scratch: Path) -> None:
        self.script = scratch / "command"
        # All output goes to one file, as it goes to one terminal. A job in the background would keep a pipe open.
        self.terminal = scratch / "terminal"
        self.terminal.touch()
        self.bytes_read = 0
        # With `-m`, each job has its own process group, so `kill %1` works as in the reader's shell.
        # The new session lets `close` find all processes that the commands have started.
        self.bash = subprocess.Popen(
            ["bash", "--noprofile", "--norc", "-m"],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )

    def run(self, command: str, seconds: float) -> int:
        """Returns the command's exit code."""
        assert self.bash.stdin and self.bash.stdout
        self.script.write_text(command + "\n", encoding="utf-8")
        script, terminal = shlex.quote(str(self.script)), shlex.quote(str(self.terminal))
        self.bash.stdin.write(f". {script} </dev/null >>{terminal} 2>&1; echo $?\n".encode())

        def has_ended() -> bool:
            return bool(select.select([self.bash.stdout], [], [], 0.2)[0]) or self.bash.poll() is not None

        try:
            eventually("the command's end", has_ended, seconds=seconds, pause=0)
        except TimedOut:
            raise Failure(f"the command still runs after {seconds:.0f}s; on a slow machine, set TEST_SLOWDOWN") from None
        answer = self.bash.stdout.readline() if self.bash.poll() is None else b""
        if not answer:
            raise Failure("the command has ended the shell; do not use `exit`, `exec` or `set -e`")
        return int(answer)

    def take_output(self) -> str:
        """Returns all that was printed since the last call."""
        output = self.terminal.read_bytes()[self.bytes_read :]
        self.bytes_read += len(output)
        return output.decode(errors="replace")

    def close(self) -> None:
        """Ends the shell and every process in its session."""
        for ending in (signal.SIGTERM, signal.SIGKILL):
            for process in processes_in_session(self.bash.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, ending)
            with contextlib.suppress(TimedOut):
                eventually("an empty session", lambda: not processes_in_session(self.bash.pid), seconds=GRACE_PERIOD)
        # This closes the pipes, and waits for the shell.
        with self.bash:
            pass


def processes_in_session(session: int) -> list[int]:
    processes = []
    for directory in Path("/proc").glob("[0-9]*"):
        # A process can end while we look at it.
        with contextlib.suppress(OSError):
            state, _parent, _group, its_session = (directory / "stat").read_bytes().rpartition(b")")[2].split()[:4]
            if int(its_session) == session and state != b"Z":
                processes.append(int(directory.name))
    return processes
