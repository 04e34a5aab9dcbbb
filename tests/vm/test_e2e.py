"""The node's end-to-end tests of tests/e2e, inside one guest. E2E="NAME ..." selects others."""

import os
import shlex

import pytest

from harness.settings import REPOSITORY

from .host import run

SETTINGS = "TEST_BINARIES=/usr/bin TEST_SLOWDOWN=15 SKIFF_TEST_SKIP=kubectl-1.20 TMPDIR=/var/tmp"
GROUPS = "pods pod_errors volumes node_pressure kubectl_streams"


@pytest.fixture(scope="module")
def guest(solo, e2e_program, tmp_path_factory):
    solo.put(e2e_program, "e2e")
    # The program looks for files where it was built.
    files = tmp_path_factory.mktemp("e2e") / "files.tar"
    run("tar", "-cf", files, REPOSITORY / "examples", REPOSITORY / "tests/e2e")
    solo.put(files, "files.tar")
    solo.sh("tar -C / -xf files.tar")
    solo.load_images("skiff-example/python")
    return solo


@pytest.mark.parametrize("name", (os.environ.get("E2E") or GROUPS).split())
def test_e2e(guest, name):
    listed = [line.removesuffix(": test") for line in guest.sh("./e2e --list --format=terse").splitlines()]
    tests = [test for test in listed if test.startswith(name if "::" in name else f"{name}::")]
    assert tests, f"tests/e2e has no test or module {name}"
    said = guest.sh(f"{SETTINGS} timeout 1h ./e2e --test-threads=1 --exact {shlex.join(tests)} 2>&1 | tee e2e.log", timeout=None)
    assert "ok. 0 passed" not in said
