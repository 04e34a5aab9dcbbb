"""Every view and tab fits into a laptop's and a phone's window. The screenshots are saved in `looks/`."""

from .page import RESULTS
from .samples import (
    CRASH,
    container,
    guestbook,
    manifest,
    oversized_pod,
    pod,
    pod_spec,
    service,
)

LAPTOP = (1280, 800)
PHONE = (360, 740)
LONG_NAME = "a-name-that-goes-on-and-on-and-on-until-no-column-has-room"
# Only the menu of a phone and the text of the editor may scroll sideways.
OVERFLOWING = """
    const [done] = arguments;
    const selector = "html, body, header, main, aside, footer, .tab, .table, .card, .total";
    const overflows = (element) => element.scrollWidth > element.clientWidth + 1;
    const describe = (element) => `${element.localName}.${element.className}`;
    const measure = () => done([...document.querySelectorAll(selector)].filter(overflows).map(describe));
    requestAnimationFrame(() => requestAnimationFrame(measure))"""
IS_CURRENT_ENTRY_IN_VIEW = """
    const { left, right } = document.querySelector("nav [aria-current]").getBoundingClientRect();
    return left >= 0 && right <= innerWidth"""
# What each tab shows when it has its data.
TAB_CONTENTS = {
    "Trace": ".verdict",
    "Summary": ".summary dt",
    "Revisions": ".history",
    "Pods": ".tab tbody tr",
    "Logs": ".log div",
    "Shell": ".tab select",
    "Usage": ".usage section",
    "YAML": ".code",
    "Events": ".tab .note",
}
VIEW_CONTENTS = {"": ".card", "raft": ".raft-role"}


def other_objects():
    backend = {"service": {"name": "flask-app", "port": {"number": 80}}}
    rule = {"host": "guestbook.example.org", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    callers = {"from": [{"podSelector": {"matchLabels": {"app": "flask-app"}}}], "ports": [{"port": 6379}]}
    job = {"spec": {"template": {"spec": pod_spec([], {"restartPolicy": "Never"})}}}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": "typo"}
    return [
        service("broken", "flask-app", target_port=80),
        pod("duo", container("sidecar"), container("worker", CRASH, resources={"limits": {"memory": "64Mi"}})),
        oversized_pod(LONG_NAME),
        manifest("networking.k8s.io/v1", "Ingress", "guestbook", spec={"rules": [rule]}),
        manifest("networking.k8s.io/v1", "NetworkPolicy", "redis", spec={"podSelector": {"matchLabels": {"app": "redis"}}, "ingress": [callers]}),
        manifest("batch/v1", "CronJob", "report", spec={"schedule": "0 3 * * *", "suspend": True, "jobTemplate": job}),
        manifest("v1", "ConfigMap", LONG_NAME, data={"index.html": f"<h1>Café</h1>\n<p>{LONG_NAME * 3}</p>\n"}),
        manifest("v1", "Secret", "password", stringData={"password": "secret"}),
        manifest("v1", "PersistentVolumeClaim", "data", spec=claim),
    ]


class Album:
    """Takes the screenshots, and collects the elements that overflow."""

    def __init__(self, page):
        self.page = page
        self.overflows = {}
        self.directory = RESULTS / "looks" / page.driver.name
        self.directory.mkdir(parents=True, exist_ok=True)

    def add(self, name):
        for theme in ["light", "dark"]:
            for width, height in [PHONE, LAPTOP]:
                self.page.resize(width, height)
                title = f"{name}-{width}-{theme}"
                if elements := self.page.driver.execute_async_script(OVERFLOWING):
                    self.overflows[title] = elements
                self.page.driver.save_screenshot(self.directory / f"{title}.png")
            self.page.click("#theme")

    def add_views(self):
        for view in self.page.run("return [...document.querySelectorAll('nav button:not(.slow)')].map((entry) => entry.value)"):
            self.page.click(f"nav button[value='{view}']")
            self.page.see(f"nav button[value='{view}'][aria-current]")
            self.page.see(VIEW_CONTENTS.get(view, "main .note"))
            self.add(f"view-{view or 'overview'}")

    def add_tabs(self, kind, tabs):
        for tab in tabs:
            self.page.click(f".tabs [value={tab}]")
            self.page.see(".tabs [aria-current]", tab)
            self.page.see(TAB_CONTENTS[tab])
            self.add(f"{kind}-{tab}")


def test_the_menu_of_a_phone_scrolls_to_the_current_entry(admin, page):
    page.resize(*PHONE)
    address = admin.start_dashboard()
    # The first address loads the page, and the others navigate within it.
    for view in ["Event", "Pod", "Secret"]:
        page.open(address, view=view)
        page.see(f"nav [value={view}][aria-current]")
        page.until(lambda: page.run(IS_CURRENT_ENTRY_IN_VIEW), f"the entry {view} in view")


def test_nothing_overflows_sideways(lab, admin, page):
    admin.apply(guestbook())
    admin.apply("".join(other_objects()))
    admin.run("rollout", "status", "deploy/flask-app")
    address = admin.start_dashboard()
    album = Album(page)

    page.open(address)
    page.see(".cause", "listens on 5000")
    page.see("nav button", "Masters")
    album.add_views()

    page.click("nav [value='']")
    for kind, name, tabs in [
        ("Deployment", "flask-app", ["Trace", "Summary", "Revisions", "Pods", "Logs", "YAML", "Events"]),
        ("Pod", "duo", ["Trace", "Summary", "Logs", "Shell", "Usage", "Events"]),
        ("Service", "broken", ["Trace", "Summary"]),
        ("Node", "node-1", ["Summary", "Usage", "Pods"]),
        ("NetworkPolicy", "redis", ["Summary"]),
        ("ConfigMap", LONG_NAME, ["Summary"]),
        ("Secret", "password", ["Summary", "YAML"]),
        ("ClusterRole", "view", ["Summary"]),
    ]:
        page.open(address, open=f"{kind}/{admin.namespace}/{name}")
        page.see("aside h1", name)
        album.add_tabs(kind, tabs)

    page.click("#apply")
    page.see("aside button", "Dry run")
    album.add("apply")

    page.click("aside .close")
    lab.lab("pause")
    try:
        admin.run("scale", "deploy/redis", "--replicas=2")
        page.click("#slow button[value=Step]:enabled")
        page.see(".slow-step pre")
        album.add("slow-motion")
    finally:
        lab.lab("resume")
    assert album.overflows == {}
