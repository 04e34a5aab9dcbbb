"""Fixtures. Tests share one lab, in which each test has a namespace, unless they stop its machines."""

import contextlib
import itertools

import pytest
from selenium.common.exceptions import WebDriverException

pytest.register_assert_rewrite("dashboard_lab", "page")

from dashboard_lab import RESULTS, Account, DashboardLab
from page import Page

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


@pytest.fixture(scope="session")
def lab():
    lab = DashboardLab("shared")
    try:
        lab.up("--nodes=2")
        yield lab
    finally:
        lab.close()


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
    lab = DashboardLab("own")
    yield lab
    lab.close()


@pytest.fixture
def page(request):
    """A new browser. The test fails if the page has thrown an exception."""
    page = Page(request.param)
    yield page
    page.driver.quit()
    assert page.script_errors == []
