"""Fixtures. Tests share one lab, in which each test has a namespace, unless they stop its machines."""

import contextlib
import itertools
import shutil

import pytest
from selenium.common.exceptions import WebDriverException

from harness.lab import Lab
from harness.preparation import first_in_path, prepare
from harness.settings import TARGET

from .account import Account
from .page import RESULTS, Page

namespace_numbers = itertools.count(1)


def pytest_generate_tests(metafunc):
    if "page" in metafunc.fixturenames:
        is_main_path = metafunc.definition.get_closest_marker("main_path")
        metafunc.parametrize("page", ["chromium", "firefox"] if is_main_path else ["chromium"], indirect=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Takes a screenshot at the end of each test, before the fixtures stop its servers."""
    try:
        return (yield)
    finally:
        # A question of the browser may still be open, and that prevents a screenshot.
        with contextlib.suppress(WebDriverException):
            if page := item.funcargs.get("page"):
                page.driver.save_screenshot(RESULTS / f"{item.name}.png")


@pytest.fixture(scope="package", autouse=True)
def prepared():
    prepare("scripts/install-deps", "--dashboard")
    prepare("scripts/build-images", "--dashboard")
    # Debian has no package of Firefox's WebDriver.
    prefix = TARGET / "geckodriver"
    with first_in_path(prefix / "bin"):
        if not shutil.which("geckodriver"):
            assert shutil.which("micromamba"), "geckodriver comes from conda-forge; install micromamba"
            prepare("micromamba", "create", "--yes", "--prefix", prefix, "--override-channels", "--channel=conda-forge", "geckodriver")
        yield


@pytest.fixture(scope="package")
def lab():
    with Lab(RESULTS / "shared") as lab:
        lab.up("--nodes=2")
        yield lab


@pytest.fixture
def admin(lab):
    """The lab's administrator, in a new namespace."""
    account = Account(lab, f"test-{next(namespace_numbers)}")
    account.run("create", "namespace", account.namespace)
    yield account
    account.stop_servers()
    account.run("delete", "namespace", account.namespace, "--wait=false", "--ignore-not-found")


@pytest.fixture
def own_lab():
    """A lab that the test starts itself, with `up`."""
    with Lab(RESULTS / "own") as lab:
        yield lab


@pytest.fixture
def page(request):
    """A new browser. The test fails if the page has thrown an exception."""
    page = Page(request.param)
    yield page
    page.driver.quit()
    assert page.script_errors == []
