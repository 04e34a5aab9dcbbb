"""The directories in which tests run clusters."""

import fcntl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from .commands import run
from .settings import REPOSITORY


def claim(directory: Path) -> IO[str]:
    """Creates a directory, and keeps other runs out of it until the returned file is closed."""
    directory.mkdir(parents=True, exist_ok=True)
    lock = (directory / "lock").open("w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        lock.close()
        raise RuntimeError(f"another run uses {directory}; wait for its end") from None
    return lock


@contextmanager
def scratch_directory(prefix: str) -> Iterator[Path]:
    """A temporary directory. It stays after an exception, because `skiff lab down` may still need it.

    pytest's `tmp_path` does not suit a cluster: its path is too long for sockets, and its removal enters mounts.
    """
    directory = Path(tempfile.mkdtemp(prefix=prefix))
    yield directory
    remove_tree(directory)


def remove_tree(directory: Path) -> None:
    """Removes a directory, and fails if something is mounted in it."""
    run("bash", "-c", '. "$0" && remove_tree "$1"', REPOSITORY / "scripts/lib.sh", directory)
