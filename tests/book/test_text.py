"""Proves that the book's tests notice mistakes, and that they run commands as the book prints them."""

import os
import tempfile
import unittest
from pathlib import Path

from chapters import Block, Chapter
from shell import Failure, Shell, processes_in_session
from text import find_problems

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


class BookTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def problems(self, chapter: str, source: str) -> list[tuple[int, str]]:
        (self.root / "sum.rs").write_text(source, encoding="utf-8")
        (self.root / "01-sums.md").write_text(chapter, encoding="utf-8")
        return find_problems(Chapter(self.root / "01-sums.md"), self.root)

    def test_a_correct_chapter_passes(self) -> None:
        self.assertEqual(self.problems(CHAPTER, SOURCE), [])

    def test_a_changed_source_is_reported_with_both_lines(self) -> None:
        [(line, message)] = self.problems(CHAPTER, SOURCE.replace("left + right", "right + left"))
        self.assertEqual(line, 14)
        self.assertIn("the book has: let sum = left + right;", message)
        self.assertIn("sum.rs:3 has: let sum = right + left;", message)

    def test_each_mistake_is_refused(self) -> None:
        cases = [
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
        ]
        for old, new, expected in cases:
            with self.subTest(old=old, new=new):
                self.assertIn(expected, str(self.problems(CHAPTER.replace(old, new), SOURCE)))

    def test_commands_continue_over_lines(self) -> None:
        cases = [
            ("$ echo a \\\n  b\na b", "echo a \\\n  b"),
            ("$ for n in 1; do\n>   echo $n\n> done\n1", "for n in 1; do\n  echo $n\ndone"),
            ("$ cat <<'EOF'\n$ a\n\nEOF\noutput", "cat <<'EOF'\n$ a\n\nEOF"),
            ("$ cat <<EOF\n> a\n>\n> EOF\na\n> output", "cat <<EOF\na\n\nEOF"),
            ("$ cat <<<word\nword", "cat <<<word"),
        ]
        for printed, script in cases:
            with self.subTest(printed):
                commands = Block(1, "console", None, printed.splitlines()).commands()
                self.assertEqual([command.script for command in commands], [script])

    def test_the_shell_keeps_its_state_and_leaves_no_process(self) -> None:
        shell = Shell(self.root, dict(os.environ), self.root)
        try:
            self.assertEqual(shell.run("name=web; sleep 600 &", 60), 0)
            self.assertEqual(shell.run("echo $name >&2; false", 60), 1)
            self.assertEqual(shell.take_output(), "web\n")
            self.assertRaisesRegex(Failure, "still runs", shell.run, "sleep 600", 0.1)
        finally:
            shell.close()
        self.assertEqual(processes_in_session(shell.bash.pid), [])


if __name__ == "__main__":
    unittest.main()
