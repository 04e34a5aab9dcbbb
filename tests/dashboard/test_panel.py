"""The details panel: its buttons, its messages, and the tabs that follow an object."""

import pytest
from selenium.webdriver import Keys
from selenium.webdriver.support.select import Select

from harness.waiting import eventually

from .samples import CRASH, container, deployment, manifest, pod, service

CONTAINER_MENU = "select[aria-label=Container]"
REPLICAS = "input[aria-label=Replicas]"


def press(page, label):
    page.click(f"aside button[value='{label}']")


@pytest.fixture
def node(admin):
    yield "node-2"
    admin.run("uncordon", "node-2")


def test_a_drain_asks_before_a_reload_and_its_messages_end_with_their_state(admin, node, page):
    budget = {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}
    admin.apply(pod("web", nodeName=node) + manifest("policy/v1", "PodDisruptionBudget", "web", spec=budget))
    admin.run("wait", "--for=condition=Ready", "pod/web")
    page.open(admin.start_dashboard(), open=f"Node//{node}")

    press(page, "Drain")
    assert f"{admin.namespace}/web has no controller" in page.answer(yes=True)
    page.see(".outcome", "Draining: 1 pod left. Keep this page open.")
    page.see(".outcome", "disruption budget")

    page.reload()
    page.answer(yes=False)
    page.see(".outcome", "Draining")
    page.reload()
    page.answer(yes=True)
    page.see(".outcome", "The drain stopped when the page was reloaded")

    press(page, "Drain")
    page.answer(yes=True)
    page.see(".outcome", "Draining")
    press(page, "Uncordon")
    page.see(".outcome", f"The drain stopped, because {node} was uncordoned")

    admin.run("delete", "pdb/web")
    press(page, "Drain")
    page.answer(yes=True)
    page.see(".outcome", f"{node} was drained")
    assert admin.run("get", "pods", "-o", "name") == ""
    press(page, "Uncordon")
    page.see_no(".outcome")


@pytest.mark.main_path
def test_scale_and_roll_back_report_their_own_results(admin, page):
    admin.apply(deployment("web"))
    admin.run("rollout", "status", "deploy/web")
    admin.run("set", "env", "deploy/web", "COLOUR=blue")
    page.open_object(admin, "Deployment", "web", "Revisions")
    page.see(".history", "Changes env")

    for wrong in ["99999999999", "-1", "1.5", ""]:
        page.fill(REPLICAS, wrong)
        page.type(Keys.ENTER)
        page.see("aside .error", "must be a whole number from 0 to 2147483647")
    page.fill(REPLICAS, "2")
    page.type(Keys.ENTER)
    page.see(".outcome", "Scaled to 2 replicas.")
    page.see_no("aside .error")
    assert admin.field("deploy/web", ".spec.replicas") == "2"
    admin.run("scale", "deploy/web", "--replicas=1")
    page.see(REPLICAS, "1")
    page.see_no(".outcome")

    press(page, "Pause")
    page.see("aside button", "Resume")
    press(page, "Roll back")
    page.see("aside .error", "is paused. Press Resume")
    admin.run("rollout", "resume", "deploy/web")
    page.see_no("aside .error")

    press(page, "Roll back")
    assert "to revision 1?" in page.answer(yes=True)
    page.see(".outcome", "rolled back")
    page.see(".history", "Revision 3")
    assert admin.field("deploy/web", ".spec.template.spec.containers[0].env") == ""


def test_the_question_before_a_deletion_names_what_else_is_deleted(admin, page):
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "group": "example.org",
        "scope": "Namespaced",
        "names": {"kind": "Service", "plural": "services"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    admin.apply(manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", "services.example.org", spec=definition))
    admin.run("wait", "--for=condition=Established", "crd/services.example.org")
    menu = {"days": [{"dishes": ["soup", "rice"], "price": 4}]}
    admin.apply(manifest("example.org/v1", "Service", "lunch", spec={"menu": menu}))
    admin.apply(manifest("example.org/v1", "Service", "tea", spec="green") + deployment("web") + service("web", "web"))
    admin.run("rollout", "status", "deploy/web")
    address = admin.start_dashboard()

    page.open(address, open=f"Service.example.org/{admin.namespace}/lunch")
    page.see(".summary dd", "price: 4")
    page.see_no(".summary", "{")
    page.open(address, open=f"Service.example.org/{admin.namespace}/tea")
    page.see(".summary dd", "green")

    page.open(address, open=f"Deployment/{admin.namespace}/web")
    page.see("aside h1", "web")
    press(page, "Delete")
    question = page.answer(yes=False)
    assert "1 replicaset: web-" in question
    assert "1 pod: web-" in question

    page.open(address, open="CustomResourceDefinition//services.example.org")
    page.see("aside h1", "services.example.org")
    press(page, "Delete")
    question = page.answer(yes=True)
    assert "The kind Service is deleted with its 2 objects." in question
    assert "2 services: lunch, tea" in question
    page.see_no("aside")
    eventually("the end of the definition", lambda: "services.example.org" not in admin.run("get", "crd", "-o", "name"))
    assert admin.run("get", "deploy/web", "-o", "name")


def test_a_service_follows_its_selector_and_opens_only_a_port_that_answers(admin, page):
    admin.apply(pod("web") + service("typo", "wbe", target_port=5000))
    admin.run("wait", "--for=condition=Ready", "pod/web")
    page.open_object(admin, "Service", "typo", "Pods")
    page.see("aside .note", "0 objects")
    admin.run("set", "selector", "svc/typo", "app=web")
    page.see("aside tbody tr", "web")
    page.see("aside .note", "1 object")

    press(page, "Open port 80")
    page.see("aside .error", "Nothing listens on port 5000 in pod web")
    assert len(page.driver.window_handles) == 1

    admin.apply(service("typo", "web"))
    page.see_no("aside .error")
    press(page, "Open port 80")
    page.see(".outcome", "is a port-forward")
    eventually("a second tab", lambda: len(page.driver.window_handles) == 2)
    # The new tab hides the dashboard, which then rests.
    dashboard = page.driver.current_window_handle
    page.driver.switch_to.window(next(tab for tab in page.driver.window_handles if tab != dashboard))
    page.driver.close()
    page.driver.switch_to.window(dashboard)

    admin.run("patch", "svc/typo", "--type=json", '--patch=[{"op": "remove", "path": "/spec/selector"}]')
    page.see("aside .note", "has no selector")
    page.see_no(".outcome")


def test_an_error_of_open_has_a_time_and_ends_when_a_pod_becomes_ready(admin, page):
    admin.apply(service("web", "web"))
    page.open_object(admin, "Service", "web", "Summary")
    press(page, "Open port 80")
    page.see("aside .error", "has no ready pod")
    assert page.errors()[0].startswith("The attempt at ")
    page.until_answered()

    admin.apply(pod("web"))
    page.see_no("aside .error")


@pytest.mark.main_path
def test_logs_events_and_usage_lead_to_the_crashing_container(admin, page):
    crasher = container("worker", CRASH, resources={"limits": {"memory": "64Mi"}})
    admin.apply(pod("duo", container("sidecar"), crasher) + pod("solo", crasher))
    admin.apply(pod("late", initContainers=[container("migrate", CRASH)]))
    restarts = ".status.containerStatuses[?(@.name=='worker')].restartCount"
    eventually("the worker's restart", lambda: int(admin.field("pod/duo", restarts) or 0))
    address = admin.start_dashboard()

    page.open(address, open=f"Pod/{admin.namespace}/duo", tab="Logs")
    page.see(".log", "the database is missing")
    assert page.texts(CONTAINER_MENU) == ["worker"]
    assert "restart" in page.find(f"{CONTAINER_MENU} [value=worker]").text
    page.click("aside [type=checkbox]")
    page.see(".log", "the database is missing")
    Select(page.find(CONTAINER_MENU)).select_by_value("sidecar")
    page.see(".log", "serving")
    page.see_no("aside label", "Before the last restart")
    page.see_no("aside .error")

    press(page, "Events")
    page.see("aside td[data-title=Container]", "sidecar")
    page.see("aside td[data-title=Container]", "worker")
    page.until(lambda: any(int(count) > 1 for count in page.texts("aside td[data-title=Count]")), "a repeated Event")

    for name in ["duo", "solo"]:
        page.open(address, open=f"Pod/{admin.namespace}/{name}", tab="Usage")
        page.see("aside h1", name)
        page.see(".usage section", "not running")
        page.see(".usage section", "of 64Mi")
        assert page.texts("aside .error") == []

    page.open(address, open=f"Pod/{admin.namespace}/late", tab="Logs")
    page.see(".log", "the database is missing")
    assert page.texts(CONTAINER_MENU) == ["migrate"]


def test_a_log_follows_its_end_until_the_user_scrolls_up(admin, page):
    admin.apply(pod("talker", container("main", "yes 'a line that wraps in a narrow window' | head -200; while sleep 0.3; do date; done")))
    page.open_object(admin, "Pod", "talker", "Logs")
    page.see(".log", "UTC")

    def is_at_end_after_new_lines():
        lines = len(page.texts(".log div"))
        page.until(lambda: len(page.texts(".log div")) > lines + 2, "new lines")
        return page.run("const [log] = arguments; return log.scrollHeight - log.scrollTop - log.clientHeight < 2", page.find(".log"))

    page.resize(300, 600)
    assert is_at_end_after_new_lines()
    page.click(".log")
    page.type(Keys.HOME)
    assert not is_at_end_after_new_lines()


def test_an_open_panel_follows_its_object_and_the_permissions(admin, page, tmp_path):
    guest = admin.add_user("guest", tmp_path, admin.namespace)
    for role in ["view", "edit"]:
        admin.run("create", "rolebinding", role, f"--clusterrole={role}", "--serviceaccount=skiff-users:guest")
    admin.apply(deployment("web"))
    admin.run("rollout", "status", "deploy/web")
    admin.run("rollout", "restart", "deploy/web")
    admin.run("rollout", "status", "deploy/web")
    page.open_object(guest, "Deployment", "web", "Revisions")
    page.see("aside button", "Roll back")

    admin.run("delete", "rolebinding/edit")
    press(page, "Pause")
    page.see("aside .error", "Your account may not change deployments")
    for label in ["Pause", "Scale", "Delete", "Roll back"]:
        page.see_no("aside button", label)

    admin.run("delete", "deploy/web")
    page.see(".absence", "was deleted")
    admin.apply(deployment("web"))
    page.see_no(".absence p")
    page.see_no(".history", "Revision 2")
    page.see(".history", "Revision 1")
