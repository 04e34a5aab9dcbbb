"""Takes each client library through the same steps in a lab, beside a busy core."""

import argparse
import os
import re
import select
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import Lab
from steps import STEPS, pods, write_source
from wire import PATIENCE, eventually

HERE = Path(__file__).resolve().parent
TARGET = HERE.parents[1] / "target"
# The slowest come first.
CLIENTS = ["ansible", "java", "fabric8", "javascript", "python-22", "python-30", "python-35", "python-37"]
# kubernetes.core has no module for these.
ABSENT = {"ansible/watch", "ansible/latest", "ansible/download", "ansible/send"}
SIDE_BY_SIDE = 3
# It ends with its parent, even after SIGKILL.
BUSY_LOOP = "while kill -0 $PPID; do :; done"


def parse_arguments() -> argparse.Namespace:
    programs = Path(os.environ.get("TEST_BINARIES") or TARGET / "release")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", type=re.compile, default="", help="a regular expression for CLIENT/STEP")
    parser.add_argument("--rounds", type=int, default=30, help="the repetitions of each stream")
    parser.add_argument("--skiff", type=Path, default=programs / "skiff", help="the program")
    parser.add_argument("--results", type=Path, default=TARGET / "clients/results", help="the directory for the lab and logs")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not os.access(arguments.skiff, os.X_OK):
        parser.error(f"{arguments.skiff} is missing; run `make build`")
    return arguments


class Driver:
    """A process that performs steps with one client. README.md has the protocol."""

    def __init__(self, client: str, lab: Lab, files: Path) -> None:
        self.client, self.lab, self.files = client, lab, files
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> subprocess.Popen[bytes]:
        with (self.lab.results / f"{self.client}.log").open("a") as log:
            return subprocess.Popen(
                TARGET / "clients" / self.client / "run",
                cwd=self.files,
                env=self.lab.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )

    def stop(self) -> None:
        if self.process:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None

    def perform(self, step: str, name: str) -> str:
        """Runs one round, and returns "ok" or the kind of failure."""
        result = self.files / name / "data"
        result.parent.mkdir()
        # A driver's first answer includes its start.
        seconds = PATIENCE if self.process else 2 * PATIENCE
        self.process = self.process or self.start()
        try:
            os.write(self.process.stdin.fileno(), f"{step}\t{name}\t{STEPS[step].script}\n".encode())
        except BrokenPipeError:
            return "ERROR"
        if not select.select([self.process.stdout], [], [], seconds)[0]:
            return "HANG"
        if self.process.stdout.readline() != b"done\n":
            return "ERROR"
        # The pod may still be writing what the client has sent.
        verdict = eventually("ok", lambda: "ok" if STEPS[step].is_met_by(result) else "WRONG")
        if verdict == "ok":
            shutil.rmtree(result.parent)
        return verdict

    def repeat(self, step: str, rounds: int) -> str:
        """Repeats a step up to its first failure, and returns its cell of the table."""
        for number in range(1, rounds + 1):
            if (verdict := self.perform(step, f"{self.client}-{step}-{number}")) != "ok" or self.lab.is_closed:
                self.stop()
                return f"{verdict} in {number}"
        return f"ok {rounds}"

    def play(self, steps: list[str], rounds: int) -> dict[str, str]:
        row = {}
        try:
            for step in steps:
                if self.lab.is_closed:
                    break
                began = time.monotonic()
                # Ansible does not follow a log.
                is_stream = STEPS[step].is_stream and (self.client, step) != ("ansible", "logs")
                row[step] = self.repeat(step, rounds if is_stream else 1)
                print(f"{time.monotonic() - began:6.1f}s  {self.client}/{step}: {row[step]}", flush=True)
        finally:
            self.stop()
        return row


def set_up(lab: Lab, skiff: Path, files: Path) -> None:
    # The program is also skiffctl under that name.
    for link in (lab.skiff, lab.skiff.with_name("skiffctl")):
        link.unlink(missing_ok=True)
        link.symlink_to(skiff)
    lab.up()
    lab.lab("up", "--share", str(files))
    shutil.rmtree(files, ignore_errors=True)
    write_source(files)
    lab.create(*pods(files))
    lab.run("skiffctl", "wait", "pod/box", "--for=condition=Ready", f"--timeout={2 * PATIENCE}s")
    lab.run("skiffctl", "wait", "pod/counter", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={PATIENCE}s")


def main() -> int:
    arguments = parse_arguments()
    cases = set(filter(arguments.only.search, (f"{client}/{step}" for client in CLIENTS for step in STEPS))) - ABSENT
    plan = {client: steps for client in CLIENTS if (steps := [step for step in STEPS if f"{client}/{step}" in cases])}
    if not plan:
        sys.exit(f"error: no CLIENT/STEP matches; the clients are {', '.join(CLIENTS)}, and the steps {', '.join(STEPS)}")
    results = arguments.results.resolve()
    lab, files = Lab(results / "skiff", results), results / "files"
    if subprocess.run([HERE / "install", *plan], check=False).returncode:
        return 1
    try:
        set_up(lab, arguments.skiff.resolve(), files)
        lab.processes.append(subprocess.Popen(["sh", "-c", BUSY_LOOP], text=True))
        rows = list(ThreadPoolExecutor(SIDE_BY_SIDE).map(lambda client: Driver(client, lab, files).play(plan[client], arguments.rounds), plan))
    finally:
        lab.close()
    for line in [[], ["", *plan], *([step, *(row.get(step, "-") for row in rows)] for step in STEPS)]:
        print("".join(f"{cell:13}" for cell in line).rstrip())
    passed = sum(cell.startswith("ok") for row in rows for cell in row.values())
    print(f"\n{passed} of {len(cases)} cases passed; the logs are in {results}")
    return 0 if passed == len(cases) else 1


if __name__ == "__main__":
    sys.exit(main())
