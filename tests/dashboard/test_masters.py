"""The view Masters, while masters lose their power."""

import re

import pytest

from harness.waiting import stays

from .account import Account

MASTERS = ["master-1", "master-2", "master-3"]


@pytest.fixture
def owner(own_lab):
    own_lab.up("--masters=3", "--nodes=1")
    return Account(own_lab, "default")


def card(name):
    return f".raft-master[aria-label={name}]"


def wait_for_leader(page, answering):
    """Returns the name of the leader, when the page shows a leader and this number of answering masters."""
    sentence = re.compile(rf"(\S+) is the leader, and {answering} of 3 voters answer\.")
    leader = page.until(lambda: sentence.fullmatch("".join(page.texts(".raft-summary"))), sentence.pattern)[1]
    assert page.texts(f"{card(leader)} .raft-role") == ["Leader"]
    return leader


def serving_master(page):
    return next(name for name in MASTERS if "Serves this page" in page.texts(card(name))[0])


def term_of(page, name):
    return int(page.texts(f"{card(name)} dd")[0])


@pytest.mark.main_path
def test_the_view_follows_failovers(page, owner):
    page.open(owner.start_dashboard())
    page.click("nav [value=raft]")

    # The leader and the master that serves the page can be the same, or differ. Lose each of them once.
    for choose_victim in [lambda: wait_for_leader(page, 3), lambda: serving_master(page)]:
        leader = wait_for_leader(page, 3)
        term = term_of(page, leader)
        victim = choose_victim()
        owner.lab.lab("kill", "--power", victim)

        successor = wait_for_leader(page, 2)
        assert page.texts(f"{card(victim)} .raft-role") == ["No answer"]
        assert serving_master(page) != victim
        if victim == leader:
            assert term_of(page, successor) > term
            page.see(".raft-elections li:first-child", f"{successor} was elected leader")
            page.see(".raft-elections li:first-child", f"the previous leader was {leader}")

        # The other views and the writes work too.
        page.click("nav [value=Node]")
        page.click("main [data-id='Node//node-1']")
        page.click("aside [value=Cordon]")
        page.click("aside [value=Uncordon]")
        page.see("aside [value=Cordon]")
        page.see_no("#link p")
        assert page.errors() == []

        page.click("nav [value=raft]")
        owner.lab.lab("start", victim)
        page.see(f"{card(victim)} .raft-role", "Follower")


def test_the_view_stays_live_without_a_majority(page, owner):
    page.open(owner.start_dashboard(), view="raft")
    wait_for_leader(page, 3)
    survivor = serving_master(page)
    assert page.texts(f"{card(survivor)} dt") == ["Term", "Last log index", "Applied index"]
    victims = [name for name in MASTERS if name != survivor]
    for victim in victims:
        owner.lab.lab("kill", "--power", victim)

    no_majority = "There is no majority: 1 of 3 voters answers, but a leader needs 2."
    page.see(".raft-summary", no_majority)
    page.see("#link", "The masters have no leader")
    stays(lambda: page.texts(".raft-summary") == [no_majority] and page.errors() == [], seconds=6)
    page.see("#link", "The masters have no leader")
    assert not page.is_dimmed("main .content")

    # Somebody who opens the dashboard only now finds the view too.
    page.open(page.driver.current_url, view="")
    page.driver.refresh()
    page.click("nav [value=raft]")
    page.see(".raft-summary", no_majority)
    page.see("#link", "The masters have no leader")

    owner.lab.lab("start", victims[0])
    leader = wait_for_leader(page, 2)
    page.see(".raft-elections li:first-child", f"{leader} was elected leader")
    page.see_no("#link p")
    page.see("nav [value=Pod]")
    assert page.errors() == []
