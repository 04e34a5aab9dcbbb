"""Reads the book's Markdown files: their code blocks, the markers around them, and their commands."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from harness.settings import REPOSITORY

BOOK = REPOSITORY / "docs/book"

FENCE = re.compile(r"(?P<indent> *)(?P<fence>`{3,})(?P<language>\w*)[^`]*")
MARKER = re.compile(r"<!--\s*(?P<name>from|sketch|expect)\b:?\s*(?P<value>.*?)\s*-->")
HERE_DOCUMENT = re.compile(r"(?<!<)<<-?\s*['\"\\]?(?P<end>[A-Za-z_]\w*)")


@dataclass
class Command:
    """A command of a console block, with the output that the book prints below it."""

    line: int
    printed: list[str]
    script: str
    output: list[str] = field(default_factory=list)


@dataclass
class Marker:
    """A comment that speaks to the tests, such as `<!-- from: PATH -->`."""

    line: int
    name: str
    value: str


@dataclass
class Block:
    """A fenced code block. `line` is the number of the line with the opening fence."""

    line: int
    language: str
    origin: Marker | None
    lines: list[str] = field(default_factory=list)
    expects: list[Marker] = field(default_factory=list)
    is_closed: bool = False

    def commands(self) -> list[Command]:
        """Splits a console block into its commands."""
        commands: list[Command] = []
        terminator = None
        for number, line in enumerate(self.lines, self.line + 1):
            last = commands[-1] if commands else None
            has_prompt = line == ">" or line.startswith("> ")
            if last and not last.output and (terminator or has_prompt or last.script.endswith("\\")):
                text = line[2:] if has_prompt else line
                last.printed.append(line)
                last.script += "\n" + text
            elif line.startswith("$ "):
                text = line[2:]
                commands.append(Command(number, [line], text))
            else:
                if last:
                    last.output.append(line)
                continue

            if terminator:
                terminator = None if text.strip() == terminator else terminator
            elif here_document := HERE_DOCUMENT.search(text):
                terminator = here_document["end"]
        return commands


class Chapter:
    """One file of the book. The introduction has the number 0."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.number = number_of(path)
        self.blocks: list[Block] = []
        self.stray_markers: list[Marker] = []
        # The text outside the blocks. Each line keeps its number, because the other lines are empty.
        self.prose = ""
        self._parse(path.read_text(encoding="utf-8").splitlines())

    def place(self, line: int) -> str:
        """Returns a place in the form that editors understand."""
        return f"docs/book/{self.path.name}:{line}"

    def console_blocks(self) -> list[Block]:
        return [block for block in self.blocks if block.language == "console"]

    def _parse(self, lines: list[str]) -> None:
        prose = [""] * len(lines)
        origin = None  # a marker that waits for its block
        previous = None  # the last block, as long as only markers and empty lines have followed it
        numbered = enumerate(lines, 1)
        for number, line in numbered:
            if opening := FENCE.fullmatch(line):
                previous = Block(number, opening["language"], origin)
                origin = None
                self.blocks.append(previous)
                for _, inner in numbered:
                    if inner.strip() == opening["fence"]:
                        previous.is_closed = True
                        break
                    previous.lines.append(inner.removeprefix(opening["indent"]))
            elif found := MARKER.fullmatch(line.strip()):
                marker = Marker(number, found["name"], found["value"])
                if marker.name == "expect" and previous and previous.language == "console":
                    previous.expects.append(marker)
                elif marker.name != "expect" and not origin:
                    origin = marker
                else:
                    self.stray_markers.append(marker)
            elif line.strip():
                prose[number - 1] = line
                self.stray_markers += [origin] if origin else []
                origin = previous = None
        self.stray_markers += [origin] if origin else []
        self.prose = "\n".join(prose)


def number_of(path: Path) -> int:
    digits = re.match(r"\d+", path.name)
    return int(digits[0]) if digits else 0


def read_book() -> list[Chapter]:
    paths = sorted(BOOK.glob("*.md"), key=number_of)
    assert paths, f"{BOOK} has no chapters"
    return [Chapter(path) for path in paths]


def matches(expect: Marker, output: str) -> bool:
    """Searches the output of a whole block. `^` and `$` match at each line."""
    return re.search(expect.value, output, re.MULTILINE) is not None
