"""Counts the instructions that a get, a create and a scheduled pod cost a master, with callgrind.

Unlike times, the counts do not depend on the machine's load. They leave out the kernel's work and waits for memory.
"""

import argparse
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from weight import operations

# glibc copies large blocks with one repeated instruction, which callgrind would count for each byte.
COPIES_IN_LOOPS = {"GLIBC_TUNABLES": "glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff"}


class Callgrind:
    """The instructions of all threads of a process. Each dump has those since the one before."""

    def __init__(self, pid: int, output: Path) -> None:
        self.pid, self.output, self.dumps, self.sum = pid, output, 0, 0
        self.command("instrumentation", "on")

    def command(self, *words: str) -> None:
        subprocess.run(["vgdb", f"--vgdb-prefix={self.output.with_name('vgdb')}", f"--pid={self.pid}", *words],
                       check=True, capture_output=True)

    def total(self) -> int:
        self.command("dump")
        self.dumps += 1
        self.sum += int(re.findall(r"(?m)^totals: (\d+)", Path(f"{self.output}.{self.dumps}").read_text())[0])
        return self.sum


def count(program: Path, profiles: Path | None) -> dict[str, int]:
    with tempfile.TemporaryDirectory() as name:
        directory, output = Path(name), Path(name, "callgrind.out")
        valgrind = [shutil.which("valgrind") or sys.exit("valgrind is missing; install it"), "--tool=callgrind",
                    "--instr-atstart=no", f"--callgrind-out-file={output}", f"--vgdb-prefix={directory}/vgdb"]
        with operations.master([*valgrind, program], directory, COPIES_IN_LOOPS) as (client, pid):
            counts = operations.count_each(client, Callgrind(pid, output).total)
        if profiles:
            profiles.mkdir(parents=True, exist_ok=True)
            for dump in directory.glob("callgrind.out.*"):
                shutil.copy(dump, profiles)
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="+", type=Path, metavar="SKIFF")
    parser.add_argument("--profiles", type=Path, metavar="DIR", help="keep the last program's dumps, for callgrind_annotate")
    arguments = parser.parse_args()
    counts = [count(program.absolute(), arguments.profiles) for program in arguments.programs]
    print("| instructions of |", " | ".join(map(str, arguments.programs)), "|\n|---|" + "---|" * len(counts))
    for operation in counts[0]:
        print(f"| {operation} |", " | ".join(f"{one[operation]:,}" for one in counts), "|")


if __name__ == "__main__":
    main()
