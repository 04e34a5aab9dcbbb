"""Faults in the middle of a pause.

The writers run on two nodes, so each node waits for `skiff backup` to end the pause. The tests suspend that command, as
Ctrl-Z does, so that a fault certainly happens during the pause.
"""

import signal
import subprocess
import time

import pytest

from harness.commands import finish
from harness.settings import SLOWDOWN
from harness.waiting import eventually

from .backup_lab import PAUSE_LIMIT, count_paused
from .ledgers import Ledger, assert_not_saved


@pytest.fixture
def ledgers(lab):
    lab.create_claim("data", "shared")
    # No test waits for this long, so the limit cannot be the reason why a pod resumes.
    lab.set_pause_limit("data", "1h")
    # The large file makes the pause long enough for `docker inspect` to see it.
    return [Ledger(lab, "first", ["data"], "--large-file=500"), Ledger(lab, "second", ["data"], node="node-2")]


def suspend_backup_during_pause(lab, backup, pods):
    command = lab.start_backup(backup)
    while count_paused(pods) < len(pods):
        assert command.poll() is None, f"no pause was seen: {finish(command).output}"
    command.send_signal(signal.SIGSTOP)
    assert count_paused(pods) == len(pods), "the pause was too short for this test"
    return command


def wait_until_writing(ledgers):
    eventually("the end of the pause", lambda: count_paused([ledger.pod for ledger in ledgers]) == 0)
    resumed_at = {ledger: ledger.progress() for ledger in ledgers}
    eventually("new writes", lambda: all(ledger.progress() > number for ledger, number in resumed_at.items()))


@pytest.mark.parametrize("fault", ["node-1", "master-1", "SIGINT", "SIGKILL"])
def test_a_kill_leaves_no_pod_paused_and_no_bad_copy(lab, ledgers, fault):
    pods = [ledger.pod for ledger in ledgers]
    backup = lab.files / "backup"
    command = suspend_backup_during_pause(lab, backup, pods)

    kills_machine = not fault.startswith("SIG")
    if kills_machine:
        lab.lab("kill", fault)
    else:
        command.send_signal(signal.Signals[fault])
    command.send_signal(signal.SIGCONT)
    result = finish(command)

    # Only the pod of a killed agent may wait until that agent is back.
    wait_until_writing(ledgers[1:] if fault == "node-1" else ledgers)
    if kills_machine:
        lab.lab("start", fault)
    wait_until_writing(ledgers)
    assert_not_saved(lab, result, backup, "data")
    assert not backup.exists()

    # A machine that has just started may need a moment before it can serve a backup.
    oldest = {ledger: ledger.progress() for ledger in ledgers}
    if kills_machine:
        eventually("the next backup", lambda: lab.attempt_backup(backup).code == 0)
    else:
        lab.back_up(backup)
    for ledger, number in oldest.items():
        ledger.assert_saved_in(backup, number)
    lab.assert_undisturbed(*pods)


def test_a_long_pause_fails_no_probe_and_ends_at_its_limit(lab, ledgers):
    pods = [ledger.pod for ledger in ledgers]
    backup = lab.files / "backup"

    oldest = {ledger: ledger.progress() for ledger in ledgers}
    command = suspend_backup_during_pause(lab, backup, pods)
    # This is longer than the period and the timeout of a probe together.
    time.sleep(4 * SLOWDOWN)
    command.send_signal(signal.SIGCONT)
    result = finish(command)
    assert result.code == 0, result.output
    for ledger, number in oldest.items():
        ledger.assert_saved_in(backup, number)

    limit_seconds = 5 * SLOWDOWN
    lab.set_pause_limit("data", f"{limit_seconds}s")
    late_backup = lab.files / "late"
    command = suspend_backup_during_pause(lab, late_backup, pods)
    wait_until_writing(ledgers)
    command.send_signal(signal.SIGCONT)
    result = finish(command)
    assert_not_saved(lab, result, late_backup, "data")
    assert PAUSE_LIMIT in result.output
    assert not late_backup.exists()
    for pod in pods:
        pause_seconds = lab.event_times(pod, "unpause")[-1] - lab.event_times(pod, "pause")[-1]
        assert pause_seconds < limit_seconds + SLOWDOWN
    lab.assert_undisturbed(*pods)


def test_a_command_that_is_frozen_while_it_starts_leaves_no_pod_paused(lab):
    """Skiff's own commands wait for a pause. The user's `docker exec` does not, and makes Docker hang."""
    lab.create_claim("data")
    ledger = Ledger(lab, "writer", ["data"])
    stop = lab.files / "stop"
    loop = f"until [ -e {stop} ]; do docker exec {ledger.pod.container_id} true; done"
    users = [lab.start("sh", "-c", loop, stderr=subprocess.DEVNULL) for _ in range(3)]
    try:
        for _ in range(10):
            lab.attempt_backup(lab.files / "backup")
            wait_until_writing([ledger])
    finally:
        stop.touch()
    for user in users:
        user.wait(60 * SLOWDOWN)
    lab.back_up(lab.files / "backup")
