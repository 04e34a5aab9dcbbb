"""Compares the programs' bytes and a master's allocations with ceilings.ini."""

import configparser
import platform
import re
from pathlib import Path

import pytest

from harness.commands import run
from harness.preparation import require_program
from harness.settings import REPOSITORY, SKIFF, SKIFFCTL

from .allocations import of_each_operation

CEILINGS = Path(__file__).with_name("ceilings.ini")
PROGRAMS = {"skiff": SKIFF, "skiffctl": SKIFFCTL}


def test_skiff_needs_only_the_libraries_that_its_package_declares():
    run(REPOSITORY / "packaging/check-libraries", SKIFF)


@pytest.mark.parametrize("name", PROGRAMS)
def test_bytes(name):
    assert_below_ceiling(f"bytes of {name}", PROGRAMS[name].stat().st_size)


@pytest.mark.parametrize("operation", ["a get", "a create", "a scheduled pod"])
def test_allocations(allocations, operation):
    assert_below_ceiling(f"allocations of {operation}", allocations[operation])


@pytest.fixture(scope="module", autouse=True)
def programs_exist():
    require_program(SKIFF)
    require_program(SKIFFCTL)


@pytest.fixture(scope="module")
def allocations():
    return of_each_operation(SKIFF)


def assert_below_ceiling(name, count):
    ceilings = configparser.ConfigParser()
    ceilings.read_string(CEILINGS.read_text())
    section = built_with(SKIFF)
    if section not in ceilings:
        pytest.skip(f"{CEILINGS.name} has no ceilings for {section}; the {name} are {count:,}")
    ceiling = ceilings.getint(section, name)
    print(f"{name}: {count:,} of at most {ceiling:,}")
    assert count <= ceiling, f"the {name} are above the ceiling in {CEILINGS}; a build with RUSTFLAGS set is larger"


def built_with(program):
    """The name of the program's section in ceilings.ini. All patch releases of a compiler share a section."""
    version = re.search(rb"rustc version (\d+\.\d+)", program.read_bytes())
    assert version, f"{program} does not name its compiler; build it with `make build`"
    return f"{platform.machine()}, rustc {version[1].decode()}"
