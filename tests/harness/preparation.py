"""The means by which a suite's fixtures install and check what the suite needs."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from .commands import Word, run
from .settings import RELEASED, REPOSITORY


def prepare(*words: Word) -> str:
    """Runs a command in the repository's root, for as long as it takes. Returns the last line of its output.

    Workers and other runs take turns, because they all install into the same directories.
    """
    # Any file serves as the lock, if every user can open it.
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        output = run(*words, cwd=REPOSITORY, timeout=None)
    return output.rstrip("\n").rpartition("\n")[2]


def released_program() -> Path:
    """Returns `skiff` of the newest release, and builds it if necessary."""
    return REPOSITORY / (os.environ.get("TEST_OLD_PROGRAM") or prepare("scripts/build-release", RELEASED))


def require_root() -> None:
    assert os.geteuid() == 0, "these tests create namespaces and mounts; run them as root"


def require_program(program: Path) -> None:
    assert os.access(program, os.X_OK), f"{program} is not a program; run `make build`, or name another one in SKIFF"


@contextmanager
def first_in_path(directory: Path) -> Iterator[None]:
    before = os.environ["PATH"]
    os.environ["PATH"] = f"{directory}:{before}"
    try:
        yield
    finally:
        os.environ["PATH"] = before


def selected(request: Any, parameter: str) -> list[Any]:
    """Returns a parameter's values in the tests of this file that will run. `request` is pytest's fixture.

    So a shared fixture can prepare only what these tests need.
    """
    calls = [item.callspec for item in request.session.items if item.path == request.path and hasattr(item, "callspec")]
    return [call.params[parameter] for call in calls if parameter in call.params]
