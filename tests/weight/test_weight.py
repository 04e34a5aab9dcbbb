"""Compares the programs' bytes and a master's allocations with ceilings.ini.

    python3 tests/weight/main.py DIRECTORY_OF_THE_PROGRAMS
"""

import configparser
import platform
import re
import sys
from pathlib import Path

import allocations

CEILINGS = Path(__file__).with_name("ceilings.ini")


def built_with(program: Path) -> str:
    """The name of the program's section in ceilings.ini. All patch releases of a compiler share a section."""
    version = re.search(rb"rustc version (\d+\.\d+)", program.read_bytes())
    if not version:
        sys.exit(f"{program} does not name its compiler; build it with `make build`")
    return f"{platform.machine()}, rustc {version[1].decode()}"


def main(programs: Path) -> None:
    counts = {f"bytes of {name}": (programs / name).stat().st_size for name in ("skiff", "skiffctl")}
    counts |= allocations.of_each_operation(programs / "skiff")

    ceilings, section = configparser.ConfigParser(), built_with(programs / "skiff")
    ceilings.read_string(CEILINGS.read_text())
    if section not in ceilings:
        print(f"SKIPPED the ceilings: {CEILINGS} has none for {section}. Counted: {counts}")
        return
    above = []
    for name, count in counts.items():
        ceiling = ceilings.getint(section, name)
        print(f"{name:32}{count:12,} of at most {ceiling:,}")
        if count > ceiling:
            above.append(name)
    if above:
        sys.exit(f"above the ceiling: {', '.join(above)}; see {CEILINGS}. A build with RUSTFLAGS set is larger.")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
