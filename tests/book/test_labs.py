"""Runs the console blocks of the book's chapters as a reader would, in a student's copy of the course."""

import re

import pytest

from harness.directories import claim
from harness.preparation import selected
from harness.settings import CARGO_TARGET, REPOSITORY

from .chapters import matches, read_book
from .shell import Failure
from .student_copy import StudentCopy
from .terminal import COMMAND_LIMIT, open_terminal

pytestmark = pytest.mark.book_labs

CHAPTERS = [chapter for chapter in read_book() if chapter.console_blocks()]
WORK = CARGO_TARGET / "book"


@pytest.mark.parametrize("chapter", CHAPTERS, ids=lambda chapter: chapter.path.stem)
def test_chapter(copy, terminal, chapter, subtests):
    """A command that fails ends the test, but unexpected output does not."""
    exercise = Exercise(chapter, terminal, copy)
    for block in chapter.console_blocks():
        output = exercise.run_block(block)
        for expect in block.expects:
            with subtests.test(chapter.place(expect.line)):
                assert matches(expect, output), f"`{expect.value}` does not match the real output:\n{output}"
    assert not terminal.lab.kubeconfig.exists(), "the chapter leaves its lab behind; end it with `skiff lab down`"


@pytest.fixture(scope="module")
def copy(readers_tools, request):
    with claim(WORK):
        copy = StudentCopy(WORK)
        if any(map(uses_dinghy, selected(request, "chapter"))):
            copy.build()
        yield copy


@pytest.fixture
def terminal(copy):
    copy.restore()
    with open_terminal(copy.path) as terminal:
        yield terminal


def uses_dinghy(chapter):
    scripts = [command.script for block in chapter.console_blocks() for command in block.commands()]
    return any(re.search(r"\b(cargo|dinghy)\b", script) for script in scripts)


class Exercise:
    """One run of one chapter. It prints each command and its output, in the form that the book needs."""

    def __init__(self, chapter, terminal, copy):
        self.chapter = chapter
        self.shell = terminal.shell
        # The book shows the paths that a reader sees.
        self.readers_paths = {terminal.lab.directory: "/var/lib/skiff-lab", copy.path: "/root/dinghy", REPOSITORY: "/root/skiff"}

    def run_block(self, block):
        print(f"\n# {self.chapter.place(block.line)}")
        whole_output = ""
        for command in block.commands():
            printed = "\n".join(command.printed)
            print(printed, flush=True)
            try:
                code = self.shell.run(command.script, COMMAND_LIMIT)
                if code != 0:
                    raise Failure(f"the command exits with {code}; if the book intends that, add `|| true`")
            except Failure as failure:
                place = self.chapter.place(command.line)
                raise Failure(f"{place}: {failure}\n{printed}\n{self.take_output()}") from None
            output = self.take_output()
            print(output, end="", flush=True)
            whole_output += output
        return whole_output

    def take_output(self):
        output = self.shell.take_output()
        for path, readers_path in self.readers_paths.items():
            output = output.replace(str(path), readers_path)
        return output if not output or output.endswith("\n") else output + "\n"
