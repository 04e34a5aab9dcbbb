"""The overview and the lists."""

import pytest

from .samples import container, oversized_pod, pod, service

LONG_NAME = "a-pod-whose-name-goes-on-and-on-" * 4 + "and-ends"


@pytest.mark.main_path
def test_the_filter_searches_causes_and_says_what_it_hides(admin, page):
    admin.apply(oversized_pod("huge") + pod(LONG_NAME))
    page.open(admin.start_dashboard(), view="Pod")
    page.see("td .cause", "Insufficient cpu")
    page.see("td[data-title=Status]", "Running")

    last_column = page.find("main th:last-child")
    assert last_column.text.lower() == "memory"
    assert last_column.rect["x"] + last_column.rect["width"] <= 1280

    for text in ["insufficient", " HUGE "]:
        page.fill("#filter", "nothing")
        page.see("main .note", "0 of 2 objects match the filter")
        page.fill("#filter", text)
        page.see("main .note", "1 of 2 objects match the filter")
        assert page.texts("main td:first-child button") == ["huge"]

    page.click("nav [value=Node]")
    page.see("main .note", "0 of 2 objects match the filter")
    page.click("nav [value='']")
    page.see("main .note", "1 of 2 groups match the filter")
    page.see("main .note", "0 of 2 nodes match the filter")

    page.fill("#filter", "")
    page.click("nav [value=Pod]")
    page.see("main td", "huge")
    admin.run("delete", "pod/huge")
    page.see("main .note", "1 object")


def test_the_overview_shows_a_rate_only_while_packets_flow(admin, page):
    admin.apply(pod("web") + service("web", "web"))
    admin.run("wait", "--for=condition=Ready", "pod/web")
    page.open(admin.start_dashboard())
    page.see(".card", "Service")

    admin.apply(pod("client", container("main", "while sleep 0.5; do wget -q -O /dev/null web/hostname; done")))
    page.see(".packets", "/s")
    page.find(".group path.busy")

    admin.run("delete", "pod/client")
    page.see_no(".packets", "/s")
    page.see(".packets", "packet")
    assert page.run("return document.querySelector('path.busy')") is None
