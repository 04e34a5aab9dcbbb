"""A student's copy of the course, in which no task is solved."""

import os
import shutil
from pathlib import Path

from harness.commands import run
from harness.settings import REPOSITORY

from .terminal import BUILD_LIMIT


class StudentCopy:
    """One copy serves all chapters and all runs, so that Cargo builds only what has changed."""

    def __init__(self, work: Path) -> None:
        self.original = work / "original"
        self.path = work / "dinghy"
        shutil.rmtree(self.original, ignore_errors=True)
        cargo(["course", "new", str(self.original)], REPOSITORY / "course", work / "tool")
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
    environment = os.environ | {"CARGO_TARGET_DIR": str(target)}
    run("cargo", *arguments, cwd=directory, env=environment, timeout=BUILD_LIMIT)
