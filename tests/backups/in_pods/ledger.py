"""Writes 1 into a row of files, then 2, and so on, always in the same order. It never syncs or closes a file."""

import argparse
import itertools
import mmap
import os
import signal
import time
from pathlib import Path

FILES_PER_DIRECTORY = 50
NUMBER_BYTES = 8


def number_files(name, directory):
    return [directory / f"{name}-{index}" for index in range(FILES_PER_DIRECTORY)]


def open_for_numbers(path, uses_mapping):
    """Returns a function that replaces the number at the start of the file."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    os.pwrite(descriptor, bytes(NUMBER_BYTES), 0)
    if not uses_mapping:
        return lambda number: os.pwrite(descriptor, number.to_bytes(NUMBER_BYTES), 0)
    mapping = mmap.mmap(descriptor, NUMBER_BYTES)

    def write(number):
        mapping[:] = number.to_bytes(NUMBER_BYTES)

    return write


def main():
    # The tests import this module too, and `health` can be imported only in a pod.
    from health import report_ready

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the start of the files' names")
    parser.add_argument("directories", nargs="+", type=Path)
    parser.add_argument("--mmap", action="store_true", help="write through memory mappings")
    parser.add_argument("--once", action="store_true", help="stay idle after the first number")
    parser.add_argument("--large-file", type=int, metavar="MB", help="also change a file of this size, which prolongs a pause")
    arguments = parser.parse_args()

    paths = [path for directory in arguments.directories for path in number_files(arguments.name, directory)]
    if arguments.large_file:
        paths.append(arguments.directories[0] / "large")
        with paths[-1].open("wb") as file:
            file.writelines(itertools.repeat(b"x" * 1_000_000, arguments.large_file))
    writers = [open_for_numbers(path, arguments.mmap) for path in paths]

    for number in itertools.count(1):
        for write in writers:
            write(number)
        if number == 1:
            report_ready()
        if arguments.once:
            signal.pause()
        time.sleep(0.002)


if __name__ == "__main__":
    main()
