"""Plays a user who has accidents on three machines. Each seed is a test."""

import os
import sys

import pytest

from harness.commands import attempt, uninterrupted
from harness.preparation import prepare, released_program, require_program, require_root
from harness.settings import REPOSITORY, SKIFF, number_from

from .machines import eventually, remove_cgroups
from .play import IMAGE, RESULTS, STEPS, plan

# Unless the user has chosen a seed, conftest.py has chosen a random one.
FIRST_SEED = int(os.environ["SEED"])
SEEDS = range(FIRST_SEED, FIRST_SEED + number_from("SEEDS", 1))
UNSHARE = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]


@pytest.mark.parametrize("seed", SEEDS)
def test_seed(chosen_steps, released, seed):
    results = RESULTS / str(seed)
    results.mkdir(parents=True, exist_ok=True)
    for journal in results.glob("*.journal"):
        journal.unlink()
    log = results / "log"
    cgroup = f"skiff-accidents-{os.getpid()}-{seed}"
    print("plan:", ",".join(step.__name__ for step in plan(seed, chosen_steps)))

    command = [*UNSHARE, sys.executable, "-B", "-m", "accidents.play", seed, released, cgroup, *chosen_steps]
    try:
        with log.open("w") as output:
            result = attempt(*command, cwd=REPOSITORY / "tests", stdout=output, stderr=output, timeout=None)
    finally:
        with uninterrupted():
            eventually("the machines' end", lambda: remove_cgroups(f"{cgroup}-*") or True)
    if result.code != 0:
        pytest.fail(f"{log} ends with:\n{log.read_text()[-4000:]}", pytrace=False)


@pytest.fixture(scope="module")
def chosen_steps():
    """The steps that ONLY names. If there are none, each seed chooses its steps."""
    names = [name for name in os.environ.get("ONLY", "").split(",") if name]
    unknown = set(names) - STEPS.keys()
    assert not unknown, f"ONLY names an unknown step; choose among {', '.join(STEPS)}"
    return names


@pytest.fixture(scope="module")
def released():
    """Prepares the machines' system, and returns the released program."""
    require_root()
    require_program(SKIFF)
    prepare("scripts/install-deps", "--accidents")
    prepare("scripts/build-images")
    prepare("tests/accidents/make-image", IMAGE)
    return released_program()
