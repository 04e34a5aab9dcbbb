"""Runs the lessons with their wrong answers and their solutions, for `make lessons`.

Each case gets a new lab. The case `NN-NAME/solution` expects that the check fails at the
start and passes after solution.sh. The case `NN-NAME/WHAT` runs wrong/WHAT.sh, and expects
that the check fails at the goal in that script's line `# Refused by: TEXT`.

A wrong answer must wait until its change has taken effect. Otherwise its goal may fail only
because the cluster has not followed yet, which proves nothing.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LESSONS = ROOT / "lessons"
SLOWDOWN = int(os.environ.get("TEST_SLOWDOWN", "1"))
# Seconds for the cluster to follow a script, and for one command.
SETTLE = 30 * SLOWDOWN
LIMIT = 300 * SLOWDOWN


class Failure(Exception):
    """A case did not end as expected."""


class Lab:
    """A lesson's lab, in a state directory of its own."""

    def __init__(self, skiff, state, lesson):
        self.skiff, self.state, self.lesson = skiff, state, lesson

    def learn(self, *words):
        """Returns the exit code and the output of `skiff learn`."""
        # Not a pipe, which a job in the background would keep open.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            command = [self.skiff, "learn", "--dir", self.state, *words]
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            code = subprocess.run(command, **streams, timeout=LIMIT, check=False).returncode
            output.seek(0)
            return code, output.read().rstrip()

    def script(self, path):
        """Runs a script as `skiff learn` does, but after this tree's lib.sh."""
        first = path.read_text().partition("\n")[0]
        shell = "bash" if first.startswith("#!") and "bash" in first else "sh"
        files = self.state / "work" / self.lesson.name
        variables = [f"FILES={files}", f"KUBECONFIG={self.state}/run/kubeconfig"]
        command = [shell, "-ec", f'cd "$SKIFF_LEARN_DIR/run/lesson"; . "{LESSONS}/lib.sh"; . "$0"', path]
        return self.learn("shell", "--", "env", *variables, *command)

    def check(self):
        """Returns the line of the goal that fails, or None, and the whole report."""
        code, report = self.script(self.lesson / "check.sh")
        failed = re.search("^✗ .*", report, re.MULTILINE)
        if code != (1 if failed else 0):
            raise Failure(f"check.sh is broken; it exits with {code} after:\n{report}")
        return failed and failed[0], report


def must_succeed(what, outcome):
    code, output = outcome
    if code != 0:
        raise Failure(f"{what} exits with {code} after:\n{output}")


def try_solution(lab, script):
    if not lab.check()[0]:
        raise Failure("the check passes at the start")
    must_succeed(script.name, lab.script(script))
    deadline = time.monotonic() + SETTLE
    while True:
        failed, report = lab.check()
        if not failed:
            break
        if time.monotonic() > deadline:
            raise Failure(f"the check refuses the solution:\n{report}")
        time.sleep(0.5)
    failed, report = lab.check()
    if failed:
        raise Failure(f"the check passes once, and then refuses the same work:\n{report}")
    return "✓ Solved"


def try_wrong_answer(lab, script):
    goal = re.search("^# Refused by: (.+)", script.read_text(), re.MULTILINE)
    if not goal:
        raise Failure("the script has no line `# Refused by: TEXT`")
    must_succeed(script.name, lab.script(script))
    deadline = time.monotonic() + SETTLE
    while True:
        failed, report = lab.check()
        if not failed:
            raise Failure(f"the check accepts this wrong answer:\n{report}")
        if goal[1] in failed:
            return report[report.index(failed) :]
        # An earlier goal may fail until the cluster has followed.
        if time.monotonic() > deadline:
            raise Failure(f"the check should fail at {goal[1]!r}, and says:\n{report}")
        time.sleep(0.5)


def run_case(skiff, name, script):
    """Prints the outcome of a case, and returns whether it passed."""
    begun = time.monotonic()
    attempt = try_wrong_answer if script.parent.name == "wrong" else try_solution
    directory = Path(tempfile.mkdtemp(prefix="skiff-lesson-"))
    lab = Lab(skiff, directory / "learn", LESSONS / name.partition("/")[0])
    try:
        must_succeed("the set-up", lab.learn("start", lab.lesson))
        verdict, said = "ok", attempt(lab, script)
    except (Failure, subprocess.TimeoutExpired) as failure:
        verdict, said = "FAILED", str(failure)
    finally:
        code, output = lab.learn("stop")
    if code == 0:
        shutil.rmtree(directory)
    else:
        verdict, said = "FAILED", f"{said}\n`skiff learn stop --dir {lab.state}` failed; repeat it:\n{output}"
    details = "".join(f"\n        {line}" for line in said.splitlines())
    print(f"{verdict:7} {name} ({time.monotonic() - begun:.0f}s){details}", flush=True)
    return verdict == "ok"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--skiff", type=os.path.abspath, default=ROOT / "target/release/skiff")
    parser.add_argument("--only", type=re.compile, default="", help="a regular expression for the cases' names")
    parser.add_argument("--jobs", type=int, default=3, help="labs at once; a lesson mostly waits")
    args = parser.parse_args()

    cases, failed = {}, []
    for lesson in sorted(page.parent for page in LESSONS.glob("*/lesson.md")):
        wrong = sorted(lesson.glob("wrong/*.sh"))
        named = {f"{lesson.name}/{script.stem}": script for script in [lesson / "solution.sh", *wrong]}
        chosen = {name: script for name, script in named.items() if args.only.search(name)}
        if chosen and not wrong:
            print(f"FAILED  {lesson.name} has no wrong answers; add wrong/WHAT.sh", flush=True)
            failed.append(lesson.name)
        cases.update(chosen)
    if not cases:
        sys.exit(f"no case matches {args.only.pattern!r}; names look like 15-rbac/solution")

    begun = time.monotonic()
    with ThreadPoolExecutor(args.jobs) as pool:
        outcomes = pool.map(lambda name: run_case(args.skiff, name, cases[name]), cases)
        failed += [name for name, has_passed in zip(cases, outcomes) if not has_passed]
    print(f"{len(cases)} cases ran in {time.monotonic() - begun:.0f}s")
    if failed:
        sys.exit(f"these failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
