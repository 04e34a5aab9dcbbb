"""Counts the calls of malloc, calloc and realloc that an operation costs the unchanged master."""

import sys
import tempfile
from pathlib import Path

from harness.commands import run

from . import operations


def of_each_operation(program: Path) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as directory:
        library, counter, source = Path(directory, "count.so"), Path(directory, "count"), Path(__file__).with_name("count.c")
        run("cc", "-std=gnu23", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", library, source)
        counter.write_bytes(bytes(8))
        with counter.open("r+b") as stdin, operations.master([program], Path(directory), {"LD_PRELOAD": str(library)}, stdin) as (client, _):
            counts = operations.count_each(client, lambda: int.from_bytes(counter.read_bytes(), sys.byteorder))
    assert min(counts.values()) > 0, "nothing was counted; does the program still use glibc's allocator?"
    return counts
