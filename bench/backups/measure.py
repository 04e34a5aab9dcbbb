"""Measures the pause and the total time of `skiff backup`, beside `cp` and `tar | gzip -1`.

bench/README.md describes the method.
"""

import argparse
import os
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from backups.backup_lab import BackupLab, install_requirements, python_command
from harness.commands import run
from harness.settings import number_from

# Megabytes, and the number of files.
CASES = [(250, 2_000), (250, 20_000), (2_500, 2_000), (2_500, 20_000)]
# tar exits with 1 if a file has changed while tar was reading it.
TAR_AND_GZIP = """set -o pipefail
    { tar --warning=no-file-changed -C "$0" -cf - . || [ $? = 1 ]; } | gzip -1 >"$1" && sync "$1" """


def timed[T](action: Callable[[], T]) -> tuple[float, T]:
    """Returns the seconds that `action` takes, and its result."""
    # Otherwise the action would share the disk with the writes of the previous action.
    os.sync()
    started = time.monotonic()
    result = action()
    return time.monotonic() - started, result


def measure_round(lab: BackupLab, volume: Path) -> dict[str, float]:
    backup_seconds, output = timed(lambda: lab.back_up(lab.files / "backup"))
    pause = re.search(r"paused pod \S+ for ([\d.]+)s", output)
    assert pause, f"the writer was not paused: {output}"

    archive = lab.files / "archive.tar.gz"
    tar_seconds, _ = timed(lambda: run("bash", "-c", TAR_AND_GZIP, volume, archive))
    with tempfile.TemporaryDirectory(dir=lab.home) as copy:
        cp_seconds, _ = timed(lambda: run("cp", "-r", volume / "changing", copy))

    figures = {
        "pause": float(pause[1]),
        "cp": cp_seconds,
        "backup": backup_seconds,
        "tar": tar_seconds,
        "backup_megabytes": (lab.files / "backup").stat().st_size / 1e6,
        "tar_megabytes": archive.stat().st_size / 1e6,
    }
    lab.clear_files()
    return figures


def measure_case(megabytes: int, file_count: int, round_count: int) -> dict[str, float]:
    """Returns the median of each figure."""
    with BackupLab("measure") as lab:
        lab.up()
        lab.create_claim("data")
        # A slow machine should show its long pause, instead of refusing the backup.
        lab.set_pause_limit("data", "5m")
        lab.start_pod("writer", python_command("tables", str(megabytes), str(file_count)), ["data"])
        volume = lab.directory_of("data")
        rounds = [measure_round(lab, volume) for _ in range(round_count)]
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=number_from("ROUNDS", 3), help="the repetitions of each measurement")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    install_requirements()

    print(r"| volume | pause | `cp` of the changed files | `skiff backup` | `tar \| gzip -1` | backup ÷ tar | size: backup; tar |")
    print("|---|---|---|---|---|---|---|", flush=True)
    for megabytes, file_count in CASES:
        median = measure_case(megabytes, file_count, arguments.rounds)
        cells = [
            f"{megabytes:,} MB in {file_count:,} files",
            f"{median['pause']:.2f} s",
            f"{median['cp']:.2f} s",
            f"{median['backup']:.1f} s",
            f"{median['tar']:.1f} s",
            f"{median['backup'] / median['tar']:.2f}",
            f"{median['backup_megabytes']:.0f}; {median['tar_megabytes']:.0f} MB",
        ]
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
