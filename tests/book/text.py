"""Compares the book with the code that it quotes and names. It builds nothing and runs nothing."""

import re
from collections.abc import Iterator
from pathlib import Path

from .chapters import Block, Chapter, matches

# The number of a line in a chapter, and what is wrong there.
Problem = tuple[int, str]

OMISSIONS = ("// ...", "...")
REFERENCE = re.compile(r"`(?P<name>[^`\n]+)`\s+in\s+\[[^\]]+\]\((?P<target>[^)#:]+)(#[^)]*)?\)")
MAX_DIAGRAM_WIDTH = 90
DRAWING = re.compile(r"[─│┌└├]|-->|<--|\+--|--\+")


def find_problems(chapter: Chapter, root: Path) -> list[Problem]:
    problems = [*check_markers(chapter), *check_references(chapter)]
    for block in chapter.blocks:
        if block.origin and block.origin.name == "from":
            problems += check_excerpt(block, root, block.origin.value)
    for block in chapter.console_blocks():
        problems += check_console(block)
    if chapter.number != 0:
        problems += check_parts(chapter)
    return sorted(problems)


def check_markers(chapter: Chapter) -> Iterator[Problem]:
    for marker in chapter.stray_markers:
        place = "after a console block" if marker.name == "expect" else "before a code block"
        yield marker.line, f"this `{marker.name}` marker belongs to no block; put it directly {place}"
    for block in chapter.blocks:
        if not block.is_closed:
            yield block.line, "this block never ends; add its closing fence"
        if block.language == "rust" and not block.origin:
            yield block.line, "this Rust block has no marker; put `<!-- from: PATH -->` or `<!-- sketch -->` before it"


def check_excerpt(block: Block, root: Path, path: str) -> Iterator[Problem]:
    """Looks for the excerpt's pieces in the source, each one after the previous one."""
    if not (root / path).is_file():
        yield block.line, f"the excerpt's source {path} does not exist; give its path from the repository's root"
        return
    source = [line.strip() for line in (root / path).read_text(encoding="utf-8").splitlines()]
    pieces = split_at_omissions(block)
    if not pieces:
        yield block.line, f"the excerpt is empty; copy some lines from {path}"

    position = 0
    for first_line, piece in pieces:
        starts = range(position, len(source) + 1)
        start = max(starts, key=lambda start: common_length(piece, source, start))
        length = common_length(piece, source, start)
        position = start + length
        if length == len(piece):
            continue
        if length == 0:
            difference = f"{path} has no such line" + (f" after line {position}" if position else "")
        else:
            actual = source[position] if position < len(source) else "(the end of the file)"
            difference = f"{path}:{position + 1} has: {actual}"
        advice = "the excerpt differs from its source; copy it again, and check the text around it"
        yield first_line + length, f"{advice}\n    the book has: {piece[length]}\n    {difference}"
        return


def split_at_omissions(block: Block) -> list[tuple[int, list[str]]]:
    """Returns each run of consecutive lines, with the number of its first line."""
    pieces: list[tuple[int, list[str]]] = [(block.line + 1, [])]
    for number, line in enumerate(block.lines, block.line + 1):
        if line.strip() in OMISSIONS:
            pieces.append((number + 1, []))
        else:
            pieces[-1][1].append(line.strip())
    return [(number, lines) for number, lines in pieces if any(lines)]


def common_length(piece: list[str], source: list[str], start: int) -> int:
    """Counts how many of the piece's first lines stand in the source at `start`."""
    length = 0
    while length < len(piece) and start + length < len(source) and piece[length] == source[start + length]:
        length += 1
    return length


def check_references(chapter: Chapter) -> Iterator[Problem]:
    for reference in REFERENCE.finditer(chapter.prose):
        line = chapter.prose.count("\n", 0, reference.start()) + 1
        name, target = reference["name"], reference["target"]
        file = chapter.path.parent / target
        if not file.exists():
            yield line, f"the link's target {target} does not exist; find `{name}`, and correct the link"
        elif file.suffix == ".rs" and not defines(file.read_text(encoding="utf-8"), name):
            yield line, f"{target} does not define `{name}`; correct the name or the link"


def defines(source: str, name: str) -> bool:
    """Tells whether Rust code defines an item, a field or a variant. `Type::item` needs both parts."""
    code = re.sub(r"(?m)^\s*//.*", "", source)
    *owners, item = (re.escape(part) for part in re.sub(r"[<(!].*", "", name).split("::"))
    patterns = [
        rf"\b(fn|struct|enum|trait|type|const|static|mod|macro_rules!)\s+{item}\b",
        rf"^\s*(pub(\(\w+\))? )?{item}: ",
        rf"^\s*(?=[A-Z]){item}( \{{|[(,])",
    ]
    has_item = any(re.search(pattern, code, re.MULTILINE) for pattern in patterns)
    return has_item and (not owners or re.search(rf"\b{owners[-1]}\b", code) is not None)


def check_console(block: Block) -> Iterator[Problem]:
    if not block.lines or not block.lines[0].startswith("$ "):
        yield block.line, "a console block must begin with `$ ` and a command; use a text block for mere output"
    output = "\n".join(line for command in block.commands() for line in command.output)
    for expect in block.expects:
        try:
            if matches(expect, ""):
                yield expect.line, f"`{expect.value}` also matches if there is no output; expect something more specific"
            elif not matches(expect, output):
                yield expect.line, f"`{expect.value}` does not match the output above it; paste it from `scripts/pytest -m book_labs -s`"
        except re.error as error:
            yield expect.line, f"`{expect.value}` is not a regular expression of Python: {error}"


def check_parts(chapter: Chapter) -> Iterator[Problem]:
    drawings = [block for block in chapter.blocks if block.language == "text" and not block.origin]
    diagrams = [block for block in drawings if is_diagram(block)]
    if not diagrams:
        yield 1, f"the chapter has no diagram; draw one in a text block of at most {MAX_DIAGRAM_WIDTH} columns"
    if not any(block.expects for block in chapter.console_blocks()):
        yield 1, "the chapter has no lab exercise; add a console block with `<!-- expect: REGEX -->` after it"
    questions = re.search(r"(?ms)^## Questions$(.*?)(?=^## |\Z)", chapter.prose)
    if not questions or questions[1].count("<details>") < 3:
        yield 1, "the chapter needs a section `## Questions` with at least three answers in `<details>` blocks"


def is_diagram(block: Block) -> bool:
    drawn_lines = [line for line in block.lines if DRAWING.search(line)]
    return len(drawn_lines) >= 2 and all(len(line) <= MAX_DIAGRAM_WIDTH for line in block.lines)
