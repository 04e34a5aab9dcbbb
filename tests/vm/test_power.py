"""Reboots, a power cut, sleep, and a restart of Docker."""

import base64
import contextlib
import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor

from .cluster import each
from .guest import Guest
from .host import eventually


def test_reboot_of_each_machine(cluster):
    for guest, restarts in zip(cluster.guests, [[0, 0, 0], [1, 1, 0], [1, 1, 1]]):
        guest.reboot()
        cluster.assert_recovers(restarts)
    assert cluster.diary() == ["started"] * 2


def test_power_cut_of_all_loses_nothing(cluster):
    acknowledged = set()

    def write():
        with contextlib.suppress(AssertionError):
            for number in itertools.count():
                acknowledged.add(cluster.kubectl(f"create configmap written-{number} -o name --request-timeout=20s"))

    with ThreadPoolExecutor() as pool:
        pool.submit(write)
        try:
            eventually("some writes", lambda: len(acknowledged) > 50)
            # Its node has files that are not on the disk yet.
            cluster.run_pod("young", cluster.nodes[1], "true")
            eventually("its sandbox", lambda: "young" in cluster.nodes[1].sh("docker ps --all"))
        finally:
            cluster.cut_power()
    each(cluster.guests, Guest.power_on)
    each(cluster.guests, Guest.wait_for_boot)
    cluster.assert_recovers(restarts=[1, 1, 1])
    assert acknowledged <= set(cluster.kubectl("get configmaps -o name").split())
    eventually("the young pod to end", lambda: cluster.field("pod young", ".status.phase") in ["Succeeded", "Failed"])
    assert cluster.diary() == ["started"] * 2


def test_suspend_for_three_days(cluster):
    def token_issued_at():
        token = cluster.kubectl("exec diary -- cat /var/run/secrets/kubernetes.io/serviceaccount/token")
        return json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["iat"]

    later = time.time() + 2 * 86400
    each(cluster.guests, Guest.suspend)
    each(cluster.guests, lambda guest: guest.resume(days_later=3))
    each(cluster.guests, Guest.wait_for_boot)
    assert all(int(guest.sh("date +%s")) > later for guest in cluster.guests)
    cluster.assert_recovers(restarts=[0, 0, 0])
    eventually("a new token in the pod", lambda: token_issued_at() > later)


def test_restart_of_docker(cluster):
    plain, live = cluster.nodes
    live.sh("""echo '{"live-restore": true}' >/etc/docker/daemon.json; systemctl reload docker""")
    eventually("live restore", lambda: live.sh("docker info --format '{{.LiveRestoreEnabled}}'") == "true")
    each([plain, live], lambda node: node.sh("systemctl restart docker"))
    cluster.assert_recovers(restarts=[1, 1, 0])
    assert cluster.diary() == ["started"] * 2
