"""Runs the console blocks of the book's chapters as a reader would, in a student's copy of the course."""

import argparse
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from chapters import ROOT, Block, Chapter, add_chapter_argument, choose, matches
from shell import Failure, Shell

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
SLOWDOWN = int(os.environ.get("TEST_SLOWDOWN", "1"))
# Seconds for one command, and for a build from nothing.
COMMAND_LIMIT = 300 * SLOWDOWN
BUILD_LIMIT = 1800 * SLOWDOWN
INTERRUPTIONS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# With this kubeconfig, kubectl fails. Without one, it could reach a real cluster of the user.
NO_CLUSTER = "apiVersion: v1\nkind: Config\ncurrent-context: the-chapter-must-export-KUBECONFIG\n"


class StudentCopy:
    """One copy serves all chapters and all runs, so that Cargo builds only what has changed."""

    def __init__(self, work: Path) -> None:
        self.original = work / "original"
        self.path = work / "dinghy"
        shutil.rmtree(self.original, ignore_errors=True)
        cargo(["course", "new", str(self.original)], ROOT / "course", work / "tool")
        self.path.mkdir(exist_ok=True)
        self.restore()

    def build(self) -> None:
        cargo(["course", "lab", "build"], self.path, self.path / "target")

    def restore(self) -> None:
        """Undoes a chapter's changes, such as an installed solution. Unchanged files keep their times."""
        for entry in self.path.iterdir():
            if entry.name != "target":
                remove_additions(entry, self.original / entry.name)
        for original in self.original.rglob("*"):
            file = self.path / original.relative_to(self.original)
            if original.is_file() and not (file.is_file() and file.read_bytes() == original.read_bytes()):
                file.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(original, file)


def remove_additions(path: Path, original: Path) -> None:
    if path.is_symlink() or not path.is_dir():
        if not original.is_file():
            path.unlink()
    elif original.is_dir():
        for entry in path.iterdir():
            remove_additions(entry, original / entry.name)
    else:
        shutil.rmtree(path)


def cargo(arguments: list[str], directory: Path, target: Path) -> None:
    command = ["cargo", *arguments]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target)}
    result = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=BUILD_LIMIT, check=False
    )
    if result.returncode != 0:
        sys.exit(f"`{' '.join(command)}` fails in {directory}:\n{result.stdout}{result.stderr}")


class Terminal:
    """A reader's shell, with its own directory for the lab."""

    def __init__(self, skiff: Path, directory: Path) -> None:
        self.skiff = skiff
        self.scratch = Path(tempfile.mkdtemp(prefix="skiff-book-"))
        self.lab = self.scratch / "lab"
        self.shell = Shell(directory, self.prepare_environment(), self.scratch)

    def prepare_environment(self) -> dict[str, str]:
        programs = self.scratch / "bin"
        programs.mkdir()
        (programs / "skiff").symlink_to(self.skiff)
        (programs / "skiffctl").symlink_to(self.skiff.with_name("skiffctl"))
        (self.scratch / "kubeconfig").write_text(NO_CLUSTER)

        inherited = {name: value for name, value in os.environ.items() if not name.startswith("SKIFF_")}
        inherited.pop("CARGO_TARGET_DIR", None)
        return inherited | {
            "PATH": f"{programs}:{os.environ['PATH']}",
            "SKIFF_SOURCE": str(ROOT),
            "SKIFF_LAB_DIR": str(self.lab),
            "KUBECONFIG": str(self.scratch / "kubeconfig"),
            "KUBECACHEDIR": str(self.scratch / "cache"),
            "CARGO_TERM_COLOR": "never",
        }

    def clean_up(self) -> bool:
        """Ends the shell's processes, and removes its lab. Returns whether that has worked."""
        # A second Ctrl-C must not leave half of a lab behind.
        handlers = [signal.signal(number, lambda *_: None) for number in INTERRUPTIONS]
        try:
            self.shell.close()
            if self.lab.exists():
                down = [str(self.skiff), "lab", "down", "--dir", str(self.lab)]
                result = subprocess.run(
                    down, capture_output=True, text=True, timeout=COMMAND_LIMIT, check=False, start_new_session=True
                )
                if result.returncode != 0:
                    print(f"`{' '.join(down)}` fails; repeat it:\n{result.stdout}{result.stderr}")
                    return False
            shutil.rmtree(self.scratch)
            return True
        finally:
            for number, handler in zip(INTERRUPTIONS, handlers):
                signal.signal(number, handler)


class Exercise(Terminal):
    """One run of one chapter."""

    def __init__(self, chapter: Chapter, skiff: Path, copy: Path, show: bool) -> None:
        super().__init__(skiff, copy)
        self.chapter = chapter
        self.show = show
        # The book shows the paths that a reader sees.
        self.readers_paths = {self.lab: "/var/lib/skiff-lab", copy: "/root/dinghy", ROOT: "/root/skiff"}

    def run(self) -> list[str]:
        """Returns the problems. A command that fails ends the run, but unexpected output does not."""
        problems = []
        try:
            for block in self.chapter.console_blocks():
                output = self.run_block(block)
                for expect in block.expects:
                    if not matches(expect, output):
                        place = self.chapter.place(expect.line)
                        problems.append(f"{place}: `{expect.value}` does not match the real output:\n{output}")
            if (self.lab / "admin.kubeconfig").exists():
                problems.append("the chapter leaves its lab behind; end it with `skiff lab down`")
        except Failure as failure:
            problems.append(str(failure))
        return problems

    def run_block(self, block: Block) -> str:
        self.display(f"\n# {self.chapter.place(block.line)}\n")
        whole_output = ""
        for command in block.commands():
            printed = "\n".join(command.printed) + "\n"
            self.display(printed)
            try:
                code = self.shell.run(command.script, COMMAND_LIMIT)
                if code != 0:
                    raise Failure(f"the command exits with {code}; if the book intends that, add `|| true`")
            except Failure as failure:
                place = self.chapter.place(command.line)
                raise Failure(f"{place}: {failure}\n{printed}{self.take_output()}") from None
            output = self.take_output()
            self.display(output)
            whole_output += output
        return whole_output

    def take_output(self) -> str:
        output = self.shell.take_output()
        for path, readers_path in self.readers_paths.items():
            output = output.replace(str(path), readers_path)
        return output if not output or output.endswith("\n") else output + "\n"

    def display(self, text: str) -> None:
        if self.show:
            print(text, end="", flush=True)


def run_chapter(chapter: Chapter, skiff: Path, copy: StudentCopy, show: bool) -> bool:
    """Prints the outcome of a chapter, and returns whether it passed."""
    begun = time.monotonic()
    copy.restore()
    exercise = Exercise(chapter, skiff, copy.path, show)
    try:
        problems = exercise.run()
    finally:
        is_clean = exercise.clean_up()

    has_passed = is_clean and not problems
    verdict = "ok" if has_passed else "FAILED"
    details = "".join(f"\n        {line}" for problem in problems for line in problem.splitlines())
    print(f"{verdict:7} {chapter.path.name} ({time.monotonic() - begun:.0f}s){details}", flush=True)
    return has_passed


def uses_dinghy(chapter: Chapter) -> bool:
    scripts = [command.script for block in chapter.console_blocks() for command in block.commands()]
    return any(re.search(r"\b(cargo|dinghy)\b", script) for script in scripts)


def default_skiff() -> Path:
    return Path(os.environ.get("TEST_BINARIES") or TARGET / "release") / "skiff"


def check_requirements(parser: argparse.ArgumentParser, skiff: Path) -> None:
    if os.geteuid() != 0:
        parser.error("labs need root; run this with sudo")
    for program in (skiff, skiff.with_name("skiffctl")):
        if not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program; run `make build`, or name another one with --skiff")
    for name in ("cargo", "kubectl"):
        if not shutil.which(name):
            parser.error(f"{name} is not in PATH; `make test-deps` installs it")


def main() -> None:
    default_work = TARGET / "book"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--skiff", type=Path, default=default_skiff(), metavar="PROGRAM")
    parser.add_argument("--work", type=Path, default=default_work, metavar="DIR", help="keeps the copy and its build")
    parser.add_argument("--show", action="store_true", help="print each command with its real output")
    add_chapter_argument(parser)
    args = parser.parse_intermixed_args()

    chapters = [chapter for chapter in choose(parser, args.chapters) if chapter.console_blocks()]
    if not chapters:
        parser.error("these chapters have no console blocks")
    skiff = args.skiff.absolute()
    check_requirements(parser, skiff)
    for number in INTERRUPTIONS:
        signal.signal(number, lambda *_: sys.exit("interrupted"))

    work = args.work.resolve()
    lock_path = work / "labs.lock"
    if work.exists() and any(work.iterdir()) and not lock_path.exists():
        parser.error(f"{work} contains other files, which a run could erase; give --work a new directory")
    work.mkdir(parents=True, exist_ok=True)
    with lock_path.open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"another run uses {work}; wait for it, or give --work another directory")
        copy = StudentCopy(work)
        if any(uses_dinghy(chapter) for chapter in chapters):
            print(f"building the student's copy in {copy.path}", flush=True)
            copy.build()
        failed = [chapter.path.name for chapter in chapters if not run_chapter(chapter, skiff, copy, args.show)]
    if failed:
        sys.exit(f"these failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
