"""The rules for a run of any Python suite: markers, processes and signals. harness/README.md explains them."""

import os
import random
import signal
from pathlib import Path

import pytest

HERE = Path(__file__).parent
# Each of these directories is one suite, and its tests get its name as their marker.
WHOLE_DIRECTORIES = {"accidents", "backups", "clients", "compare", "dashboard", "lessons", "shims", "vm", "weight"}
# The files in the other directories name their markers themselves.
OTHER_SUITES = {"book_labs", "book_text", "course_lab", "mesh_scenes"}
# These suites move pytest into namespaces, from which it cannot return.
ISOLATED_SUITES = {"compare", "shims", "vm"}
# The tests of these suites share nothing, so several can run at once.
DEFAULT_JOBS = {"accidents": 2, "lessons": 3}

pytest.register_assert_rewrite("harness", "book", "scenes", *WHOLE_DIRECTORIES)


def pytest_xdist_auto_num_workers(config):
    """With 0 workers, pytest runs the tests in its own process."""
    suite = config.option.markexpr
    if suite not in DEFAULT_JOBS:
        return 0
    jobs = int(os.environ.get("JOBS") or DEFAULT_JOBS[suite])
    return jobs if jobs > 1 else 0


def pytest_configure():
    # All workers must collect the same accidents, so they inherit the seed.
    if not os.environ.get("SEED"):
        os.environ["SEED"] = str(random.randrange(10, 1_000_000))

    # pytest ends its fixtures only after a KeyboardInterrupt. Under nohup, SIGHUP stays ignored.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)


def pytest_itemcollected(item):
    directory = directory_of(item)
    if directory in WHOLE_DIRECTORIES:
        item.add_marker(directory)
    elif not any(marker.name in OTHER_SUITES for marker in item.iter_markers()):
        raise pytest.UsageError(f"{item.nodeid} belongs to no suite, so it would never run; give it a suite's marker")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    directories = {directory_of(item) for item in items}
    isolated = directories & ISOLATED_SUITES
    if isolated and len(directories) > 1 and not config.option.collectonly:
        raise pytest.UsageError(
            f"the suite {min(isolated)} needs namespaces of its own, so it cannot share a run;"
            " choose a suite with `-m MARKER`, from the list of `scripts/pytest --markers`"
        )


def directory_of(item):
    return item.path.relative_to(HERE).parts[0]
