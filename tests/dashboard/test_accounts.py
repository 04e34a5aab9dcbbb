"""The page follows the permissions of its account."""

import itertools
import re

import pytest

from harness.waiting import stays

from .account import Account

RBAC_TEXT = re.compile(r"forbidden|system:serviceaccount|cannot \w+ resource|Unauthorized", re.IGNORECASE)
class_numbers = itertools.count(1)


@pytest.fixture
def student(lab, tmp_path):
    """The first of two students. The second student has the same name with the ending `-2`."""
    prefix = f"class{next(class_numbers)}"
    lab.run("skiff", "user", "add", prefix, "--count=2", "-o", str(tmp_path))
    account = Account(lab, f"{prefix}-1", tmp_path / f"{prefix}-1.kubeconfig")
    yield account
    account.stop_servers()
    lab.run("skiff", "user", "remove", prefix, "--count=2", "--purge")


def classmate_of(student):
    return student.namespace.removesuffix("1") + "2"


def options(page, selector):
    return page.run("return [...document.querySelectorAll(arguments[0])].map((o) => o.value)", f"{selector} option:enabled")


def assert_nothing_is_refused(page):
    page.until_answered()
    assert page.errors() == []
    assert not RBAC_TEXT.search(page.texts("body")[0])


def visit_tabs(page, object_id):
    """Opens each tab of an object except the shell. Returns the labels of the tabs and of the buttons."""
    page.open(page.driver.current_url, open=object_id, tab="")
    page.see("aside h1", object_id.split("/")[-1])
    page.see("aside .tabs button")
    tabs = page.texts("aside .tabs button")
    for tab in tabs:
        if tab != "Shell":
            page.click(f"aside .tabs [value={tab}]")
            page.see("aside .tabs [aria-current=true]", tab)
            assert_nothing_is_refused(page)
    return tabs, page.texts(".details > .actions button")


@pytest.mark.main_path
def test_a_student_is_offered_only_what_works(page, student):
    own = student.namespace
    student.deploy("web")
    student.run("expose", "deployment", "web", "--port=80")
    student.run("rollout", "status", "deployment/web")
    pod = student.run("get", "pods", "-o", "jsonpath={.items[0].metadata.name}")
    node = student.field(f"pod/{pod}", ".spec.nodeName")

    page.open(student.start_dashboard())
    page.click(f".nodes [data-id='Node//{node}']")
    page.click("aside .tabs [value=Pods]")
    page.see("aside tbody", pod)
    assert len(page.texts("aside tbody tr")) == 1
    assert options(page, "#namespace") == [own]

    tabs, buttons = visit_tabs(page, f"Node//{node}")
    assert "Events" not in tabs
    assert buttons == []
    assert visit_tabs(page, f"Namespace//{own}")[1] == []
    assert visit_tabs(page, f"Deployment/{own}/web")[1] == ["Scale", "Restart", "Undo", "Pause", "Delete"]
    assert visit_tabs(page, f"Service/{own}/web")[1] == ["Open port 80", "Delete"]
    assert "Shell" in visit_tabs(page, f"Pod/{own}/{pod}")[0]

    for view in page.run("return [...document.querySelectorAll('nav button:not([hidden])')].map((b) => b.value)"):
        page.click(f"nav [value='{view}']")
        page.see(f"nav [value='{view}'][aria-current]")
        page.see("main h1")
        assert_nothing_is_refused(page)
    page.click("nav [value=mesh]")
    page.see("main", "Only an administrator can start it.")


def test_each_kind_in_a_students_menu_can_be_listed(page, student):
    page.open(student.start_dashboard())
    page.see("nav select")
    kinds = options(page, "nav select")
    assert "Role" in kinds
    assert "ClusterRole" not in kinds
    for kind in kinds:
        page.open(page.driver.current_url, view=kind)
        page.see("main h1")
        assert_nothing_is_refused(page)


def test_a_refusal_is_a_plain_sentence(page, student):
    own = student.namespace
    limit = f"Your account can see only namespace {own}."
    # This is the address that a student gets from `kubectl proxy`, without a namespace.
    page.open(student.start_dashboard(), namespace="")
    page.see("main", limit)
    page.open(page.driver.current_url, namespace=classmate_of(student), view="Pod", open=f"Pod/{classmate_of(student)}/a")
    page.see("main", limit)
    page.see("aside", limit)
    page.click(f"main [value={own}]")
    page.see("main h1", "Pods")

    page.click("#apply")
    page.fill("aside textarea", "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: mine\n")
    page.click("aside [value=Apply]")
    page.see("aside .result", "Your account may not")
    assert not RBAC_TEXT.search(page.texts("body")[0])


def test_the_page_follows_a_change_of_permissions(page, student):
    teacher = Account(student.lab, classmate_of(student))
    teacher.deploy("web", replicas=0)
    teacher.run("set", "env", "deployment/web", "V=2")
    subject = f"--serviceaccount=skiff-users:{student.namespace}"
    teacher.run("create", "rolebinding", "read", "--clusterrole=view", subject)
    teacher.run("create", "rolebinding", "write", "--clusterrole=edit", subject)
    page.open(student.start_dashboard(), namespace=teacher.namespace, open=f"Deployment/{teacher.namespace}/web")
    page.see("nav [value=Secret]")
    page.see("aside [value=Undo]")

    # `skiffctl` does the work of Undo, and its refusal is a plain sentence too.
    teacher.run("delete", "rolebinding", "write")
    page.click("aside [value=Undo]")
    page.answer(yes=True)
    page.see("aside .error", f"Your account may not change deployments in namespace {teacher.namespace}.")
    page.see_no("nav [value=Secret]")

    teacher.run("delete", "rolebinding", "read")
    page.see("main", f"Your account can see only namespace {student.namespace}.")
    assert options(page, "#namespace") == [student.namespace]
    assert not RBAC_TEXT.search(page.texts("body")[0])


@pytest.mark.parametrize("command", ["add {name} --revoke -o {directory}", "remove {name}"], ids=["revoked", "removed"])
def test_the_page_says_that_its_account_is_no_longer_accepted(page, student, tmp_path, command):
    student.deploy("web", replicas=0)
    page.open(student.start_dashboard(), view="ConfigMap", open=f"Deployment/{student.namespace}/web")
    page.see("aside [value=Pause]")

    student.lab.run("skiff", "user", *command.format(name=student.namespace, directory=tmp_path).split())
    message = "The cluster no longer accepts your account."
    page.see("#link", message)
    Account(student.lab, student.namespace).run("create", "configmap", "later")
    stays(lambda: message in page.texts("#link")[0] and page.errors() == [], seconds=5)
    assert "later" not in page.texts("main")[0]

    page.click("aside [value=Delete]")
    page.see("aside .error", f"{message} Nothing was changed.")
    page.driver.refresh()
    page.see("#link", message)
    assert page.errors() == []
