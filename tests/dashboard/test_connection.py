"""The page says how fresh it is, and recovers by itself."""

import os
import signal
from urllib.parse import urlsplit

import pytest

from harness.settings import SLOWDOWN
from harness.waiting import stays

from .account import Account
from .samples import BUSYBOX

NO_ANSWER = "The master does not answer."
BANNER_IS_ON_TOP = "return document.elementFromPoint(innerWidth / 2, 10).closest('#link') !== null"
# A browser opens at most six HTTP connections to one host, for all its windows together.
WINDOWS = 8


@pytest.fixture
def owner(own_lab):
    """The administrator of a lab whose master the test may stop. The lab runs the Deployment `web`."""
    own_lab.up("--nodes=1")
    account = Account(own_lab, "default")
    account.deploy("web")
    return account


@pytest.mark.main_path
def test_one_plain_message_stays_in_view_while_the_master_has_no_power(page, owner):
    page.resize(1280, 480)
    page.open(owner.start_dashboard(), namespace="", open="Deployment/default/web", tab="Trace")
    page.see("aside .tabs [aria-current=true]", "Trace")
    page.see(".nodes", "node-1")
    page.run("document.querySelector('.nodes').scrollIntoView()")
    close_x = page.find(".close").rect["x"]

    owner.lab.lab("kill", "--power", "master-1")
    page.see("#link", NO_ANSWER, seconds=12 * SLOWDOWN)
    [message] = page.texts("#link")
    assert "What you see is from" in message
    assert "keeps trying" in message
    stays(lambda: page.texts("#link") == [message] and page.errors() == [], seconds=10)
    assert page.run(BANNER_IS_ON_TOP)
    assert page.is_dimmed("main .content")
    assert page.is_dimmed("aside .content")
    assert page.find(".close").rect["x"] == close_x

    owner.lab.lab("start", "master-1")
    page.see_no("#link p")
    owner.deploy("later", replicas=0)
    page.see("main", "later")
    assert not page.is_dimmed("main .content")
    assert page.errors() == []


@pytest.mark.parametrize("proxy", [Account.start_dashboard, Account.start_kubectl_proxy])
def test_a_view_that_is_opened_while_the_master_is_down_recovers(page, owner, proxy):
    page.open(proxy(owner))
    page.see("main", "web")
    page.see("nav [value=Pod]")

    owner.lab.lab("stop", "master-1")
    page.click("nav [value=Pod]")
    page.see("#link", NO_ANSWER)
    page.see("main h1", "Pods")
    page.open(page.driver.current_url, open="Deployment/default/web", tab="Summary")
    page.see("aside h1", "web")
    stays(lambda: page.errors() == [], seconds=3)

    owner.lab.lab("start", "master-1")
    page.see("main tbody", "web-")
    page.see("aside .tab", BUSYBOX)
    page.see_no("#link p")
    assert page.errors() == []


def test_apply_behind_a_proxy_does_not_wait_for_the_master(page, owner):
    page.open(owner.start_kubectl_proxy())
    page.click("#apply")
    page.fill("aside textarea", "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: late\n")
    owner.lab.lab("stop", "master-1")
    page.see("#link", NO_ANSWER)
    page.click("aside [value=Apply]")
    page.see("aside .error", f"{NO_ANSWER} Nothing was changed.")

    owner.lab.lab("start", "master-1")
    page.see_no("#link p")
    page.until_answered()
    assert owner.run("get", "configmap/late", "--ignore-not-found") == ""
    page.see("aside textarea", "name: late")


def test_a_page_that_is_loaded_while_the_master_is_down_recovers(page, owner):
    address = owner.start_dashboard()
    owner.lab.lab("stop", "master-1")
    page.open(address, view="Pod", open="Deployment/default/web")
    page.see("#link", NO_ANSWER)
    assert "What you see" not in page.texts("#link")[0]

    owner.lab.lab("start", "master-1")
    page.see("main tbody", "web-")
    page.see("aside [value=Restart]")
    page.see("nav [value=Secret]")
    page.see("#cluster", "Lab")
    assert page.errors() == []


def test_an_action_that_loses_its_master_ends_with_a_plain_sentence(page, owner):
    owner.run("set", "env", "deployment/web", "V=2")
    page.open(owner.start_dashboard(), open="Deployment/default/web", tab="Summary")
    page.see("aside [value=Undo]")

    # The frozen master takes the request, and dies before it answers.
    os.kill(owner.lab.machine("master-1")["pid"], signal.SIGSTOP)
    page.click("aside [value=Undo]")
    page.answer(yes=True)
    owner.lab.lab("kill", "master-1")
    page.see(".error", "The master's answer did not arrive. Check whether the change was made.")

    page.see("#link", NO_ANSWER)
    page.click("aside [value=Pause]")
    page.see(".error", f"{NO_ANSWER} Nothing was changed.")

    owner.lab.lab("start", "master-1")
    page.see_no("#link p")
    assert page.errors() == []
    assert owner.field("deployment/web", ".spec.paused") == ""


def test_the_page_says_that_skiffctl_has_stopped_and_takes_its_next_address(page, admin):
    address = admin.start_dashboard()
    page.open(address, view="ConfigMap")
    page.see("main tbody", "kube-root-ca.crt")

    admin.stop_servers()
    page.see("#link", "The page cannot reach skiffctl dashboard.")

    next_address = admin.start_dashboard(f"--port={urlsplit(address).port}")
    page.see("#link", "This page's token is missing or wrong.")
    page.open(next_address, view="ConfigMap")
    admin.run("create", "configmap", "later")
    page.see("main tbody", "later")
    page.see_no("#link p")
    assert page.errors() == []
    assert "token" not in page.driver.current_url


@pytest.mark.main_path
@pytest.mark.parametrize("proxy", [Account.start_dashboard, Account.start_kubectl_proxy])
def test_many_visible_windows_all_stay_live(page, admin, proxy):
    address = proxy(admin)
    admin.deploy("web", replicas=0)
    panel = {"open": f"Deployment/{admin.namespace}/web", "tab": "Trace"}
    for number in range(WINDOWS):
        if number:
            page.driver.switch_to.new_window("window")
        page.open(address, view="Deployment" if number % 2 else "", **panel)
        page.see("aside .tabs", "Trace")

    admin.deploy("later", replicas=0)
    admin.run("rollout", "pause", "deployment/web")
    for window in page.driver.window_handles:
        page.driver.switch_to.window(window)
        page.see("main", "later")
        page.see("aside [value=Resume]")
        page.see_no("#link p")
    assert page.run("return document.visibilityState") == "visible"
    page.click("aside [value=Resume]")
    page.see("aside [value=Pause]")


def test_the_dashboard_of_a_lab_works_until_the_lab_closes_it(page, lab):
    address = lab.run("skiff", "lab", "open", "dashboard").strip()
    try:
        page.open(address)
        page.see("#cluster b", "Lab")
        page.see(".nodes", "node-2")
        page.see("nav", "Slow motion")
    finally:
        lab.lab("close")
    page.see("#link", "skiffctl dashboard")
