"""Compares each chapter with the code. Also proves that the book's tests notice mistakes, and run commands as printed."""

import os

import pytest

from harness.settings import REPOSITORY

from .chapters import Block, Chapter, read_book
from .shell import Failure, Shell, processes_in_session
from .text import find_problems

pytestmark = pytest.mark.book_text

SOURCE = """\
/// Unlike `fn subtract`, this function adds.
fn add(left: u32, right: u32) -> u32 {
    let sum = left + right;
    log(sum);
    sum
}
"""

CHAPTER = """\
# 1. Sums

```text
left ──┐
right ─┴─> sum
```

Read `add` in
[sum.rs](sum.rs).

<!-- from: sum.rs -->
```rust
fn add(left: u32, right: u32) -> u32 {
  let sum = left + right;
  // ...
  sum
}
```

```console
$ expr 1 + 2
3
```
<!-- expect: ^3$ -->

## Questions

<details></details> <details></details> <details></details>
"""


@pytest.mark.parametrize("chapter", read_book(), ids=lambda chapter: chapter.path.stem)
def test_chapter(chapter):
    problems = [f"{chapter.place(line)}: {message}" for line, message in find_problems(chapter, REPOSITORY)]
    if problems:
        pytest.fail("\n".join([*problems, "tests/book/README.md explains the conventions"]), pytrace=False)


def problems_of(chapter, source, root):
    (root / "sum.rs").write_text(source, encoding="utf-8")
    (root / "01-sums.md").write_text(chapter, encoding="utf-8")
    return find_problems(Chapter(root / "01-sums.md"), root)


def test_a_correct_text_passes(tmp_path):
    assert problems_of(CHAPTER, SOURCE, tmp_path) == []


def test_a_changed_source_is_reported_with_both_lines(tmp_path):
    [(line, message)] = problems_of(CHAPTER, SOURCE.replace("left + right", "right + left"), tmp_path)
    assert line == 14
    assert "the book has: let sum = left + right;" in message
    assert "sum.rs:3 has: let sum = right + left;" in message


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("left + right", "left - right", "differs from its source"),
        ("  // ...\n", "", "differs from its source"),
        ("  sum\n}", "  sum\n...\nlog(sum);", "no such line after line 5"),
        ("from: sum.rs", "from: gone.rs", "does not exist"),
        ("<!-- from: sum.rs -->", "", "has no marker"),
        ("`add` in", "`subtract` in", "does not define"),
        ("`add` in", "`log` in", "does not define"),
        ("(sum.rs)", "(gone.rs)", "does not exist"),
        ("^3$", "expr", "does not match"),
        ("^3$", "3|", "if there is no output"),
        ("^3$", "(3", "not a regular expression"),
        ("<!-- expect", "Text.\n<!-- expect", "belongs to no block"),
        ("<!-- expect: ^3$ -->", "", "no lab exercise"),
        ("```text", "```yaml", "no diagram"),
        ("## Questions", "## Answers", "## Questions"),
    ],
)
def test_each_mistake_is_refused(old, new, expected, tmp_path):
    assert expected in str(problems_of(CHAPTER.replace(old, new), SOURCE, tmp_path))


@pytest.mark.parametrize(
    ("printed", "script"),
    [
        ("$ echo a \\\n  b\na b", "echo a \\\n  b"),
        ("$ for n in 1; do\n>   echo $n\n> done\n1", "for n in 1; do\n  echo $n\ndone"),
        ("$ cat <<'EOF'\n$ a\n\nEOF\noutput", "cat <<'EOF'\n$ a\n\nEOF"),
        ("$ cat <<EOF\n> a\n>\n> EOF\na\n> output", "cat <<EOF\na\n\nEOF"),
        ("$ cat <<<word\nword", "cat <<<word"),
    ],
    ids=["backslash", "prompts", "here-document", "here-document-with-prompts", "here-string"],
)
def test_commands_continue_over_lines(printed, script):
    commands = Block(1, "console", None, printed.splitlines()).commands()
    assert [command.script for command in commands] == [script]


def test_the_shell_keeps_its_state_and_leaves_no_process(tmp_path):
    shell = Shell(tmp_path, dict(os.environ), tmp_path)
    try:
        assert shell.run("name=web; sleep 600 &", 60) == 0
        assert shell.run("echo $name >&2; false", 60) == 1
        assert shell.take_output() == "web\n"
        with pytest.raises(Failure, match="still runs"):
            shell.run("sleep 600", 0.1)
    finally:
        shell.close()
    assert processes_in_session(shell.bash.pid) == []
