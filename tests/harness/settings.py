"""The paths, programs and deadlines of a run, from the environment. An empty variable counts as unset."""

import os
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# The scripts install their tools here, and the suites leave their logs here.
TARGET = REPOSITORY / "target"


def number_from(variable: str, default: int) -> int:
    return int(os.environ.get(variable) or default)


def path_from(variable: str, default: Path) -> Path:
    """A relative path begins at the repository's root, although pytest runs in tests/."""
    value = os.environ.get(variable)
    return REPOSITORY / Path(value).expanduser() if value else default


CARGO_TARGET = path_from("CARGO_TARGET_DIR", TARGET)
# The programs under test.
SKIFF = path_from("SKIFF", path_from("TEST_BINARIES", CARGO_TARGET / "release") / "skiff")
SKIFFCTL = SKIFF.with_name("skiffctl")
# The commit of the newest release.
RELEASED = os.environ.get("RELEASED") or "deb077a7"

SLOWDOWN = number_from("TEST_SLOWDOWN", 1)
# The usual deadline of anything that is expected to happen, in seconds.
PATIENCE = 30 * SLOWDOWN
