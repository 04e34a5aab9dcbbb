"""Fills /data with files like a database's tables, and keeps changing a tenth of them: `tables.py MEGABYTES FILES`."""

import itertools
import os
import random
import sys
import time
from pathlib import Path

from health import report_ready

# The writer visits all changing files in this many steps, and sleeps after each step.
STEPS = 20
SECONDS_BETWEEN_STEPS = 0.005


def make_rows(count):
    """Returns rows of 100 bytes, which have a serial number, random values, repeated words and padding."""
    states = ["ordered", "paid", "shipped", "returned"]
    rows = (f"{row:010} {random.getrandbits(64):016x} {random.randrange(10**6)} {random.choice(states)}" for row in range(count))
    return "".join(row.ljust(100) for row in rows).encode()


def main(megabytes, file_count):
    file_bytes = megabytes * 1_000_000 // file_count
    # The files can share these rows, because gzip finds repetitions only within 32 kB.
    rows = make_rows(100_000 + file_bytes // 100)
    changing = []
    for index in range(file_count):
        directory = Path("/data", f"unchanged-{index % 10}" if index % 10 else "changing")
        directory.mkdir(exist_ok=True)
        start = random.randrange(len(rows) - file_bytes)
        file = directory / str(index)
        file.write_bytes(rows[start : start + file_bytes])
        if directory.name == "changing":
            changing.append(os.open(file, os.O_WRONLY))

    report_ready()
    for step in itertools.cycle(range(STEPS)):
        start = random.randrange(file_bytes - 100)
        for descriptor in changing[step::STEPS]:
            os.pwrite(descriptor, rows[start : start + 100], start)
        time.sleep(SECONDS_BETWEEN_STEPS)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
