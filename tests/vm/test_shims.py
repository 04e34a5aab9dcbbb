"""Shared shims with cgroup v2 and systemd. On node-1 each pod has its own shim, and on node-2 eight pods share one."""

import json

import pytest

from harness.settings import SKIFF

from .cluster import each
from .host import eventually

OVERRUN = "dd if=/dev/zero of=/dev/null bs=60M count=1"
# The workload has two pods on node-1, and one pod on node-2. The fixture adds two pods to each node.
SHIMS = [4, 1]


@pytest.fixture
def cluster(cluster):
    cluster.nodes[1].sh("""mkdir -p /etc/systemd/system/skiff-agent.service.d
        printf '[Service]\\nEnvironment=SKIFF_PODS_PER_SHIM=8\\n' >/etc/systemd/system/skiff-agent.service.d/shims.conf
        systemctl daemon-reload; systemctl restart skiff-agent""")
    for node in cluster.nodes:
        add_pod(cluster, node, "first")
        add_pod(cluster, node, "second")
    wait_for_restarts(cluster, [0, 0, 0, 0])
    assert shim_counts(cluster) == SHIMS
    return cluster


def add_pod(cluster, node, name):
    container = {
        "name": "main",
        "image": "skiff-example/busybox:latest",
        "imagePullPolicy": "Never",
        "command": ["sh", "-c", "touch /tmp/ready; echo started $HOSTNAME; exec sleep 9999"],
        "resources": {"limits": {"memory": "32Mi"}},
        "readinessProbe": {"exec": {"command": ["cat", "/tmp/ready"]}, "periodSeconds": 15, "timeoutSeconds": 60},
    }
    spec = {
        "nodeName": node.name,
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
        "containers": [container],
    }
    metadata = {"name": f"{node.name}-{name}", "labels": {"app": "shims"}}
    cluster.kubectl("apply -f -", given=json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))


def wait_for_restarts(cluster, expected):
    """Waits until the added pods are ready, and have these restart counts in the order of their names."""

    def check():
        statuses = [pod["status"]["containerStatuses"][0] for pod in cluster.get("pods -l app=shims")]
        assert [(status["restartCount"], status["ready"]) for status in statuses] == [(count, True) for count in expected]
        return True

    eventually(f"ready pods with the restarts {expected}", check)


def last_reasons(cluster):
    """Returns why the previous container of each node's first pod has ended."""
    reasons = ".items[*].status.containerStatuses[0].lastState.terminated.reason"
    return cluster.field("pods node-1-first node-2-first", reasons).split()


def shim_counts(cluster):
    return each(cluster.nodes, lambda node: int(node.sh("pgrep --count --exact containerd-shim || true")))


def wait_for_shims(cluster, expected):
    eventually(f"{expected} shims", lambda: shim_counts(cluster) == expected)


def pid_of(node, name):
    filters = f"--filter label=skiff.pod.name={node.name}-{name} --filter label=skiff.container=main"
    return node.sh(f"docker inspect --format '{{{{.State.Pid}}}}' $(docker ps --quiet {filters} | head -n 1)")


def assert_exec_and_logs_work(cluster):
    for pod in cluster.field("pods -l app=shims", ".items[*].metadata.name").split():
        assert cluster.kubectl(f"exec {pod} -- hostname") == pod
        assert cluster.kubectl(f"logs {pod}") == f"started {pod}"


def test_exec_logs_probes_and_an_oom_kill_concern_one_pod(cluster):
    assert_exec_and_logs_work(cluster)

    for node in cluster.nodes:
        cluster.kubectl(f"exec {node.name}-first -- {OVERRUN}", check=False)
    wait_for_restarts(cluster, [1, 0, 1, 0])
    assert last_reasons(cluster) == ["OOMKilled"] * 2

    for node in cluster.nodes:
        cluster.kubectl(f"exec {node.name}-second -- rm /tmp/ready")
    ready = ".items[*].status.containerStatuses[0].ready"
    eventually("failed probes", lambda: cluster.field("pods -l app=shims", ready) == "true false true false")
    assert shim_counts(cluster) == SHIMS

    # Debian 13's containerd is older than 2.3.2.
    assert cluster.nodes[0].check() == []
    assert [finding["subject"] for finding in cluster.nodes[1].check()] == ["shims"]
    assert "containerd 2.3.2" in cluster.nodes[1].sh("journalctl --unit skiff-agent")


def test_restarts_of_containerd_and_docker(cluster):
    each(cluster.nodes, lambda node: node.sh("systemctl restart containerd"))
    cluster.assert_recovers(restarts=[0, 0, 0])
    assert_exec_and_logs_work(cluster)
    wait_for_restarts(cluster, [0, 0, 0, 0])

    # These exits happen during such a long outage that Docker never hears of them.
    outage = "systemctl kill --kill-whom=main --signal=STOP containerd; kill -9 {}; sleep 75; systemctl kill --kill-whom=main --signal=KILL containerd"
    each(cluster.nodes, lambda node: node.sh(outage.format(pid_of(node, "first"))))
    wait_for_restarts(cluster, [1, 0, 1, 0])
    assert last_reasons(cluster) == ["ContainerStatusUnknown"] * 2

    each(cluster.nodes, lambda node: node.sh("systemctl restart docker"))
    wait_for_restarts(cluster, [2, 1, 2, 1])
    cluster.assert_recovers(restarts=[1, 1, 1])
    wait_for_shims(cluster, SHIMS)


def test_a_killed_shim(cluster):
    each(cluster.nodes, lambda node: node.sh(f"kill -9 $(ps -o ppid= {pid_of(node, 'first')})"))

    # If a container ends a moment before its sandbox, its first restart can fail. So the exact counts vary.
    def restarted_pods():
        statuses = [pod["status"]["containerStatuses"][0] for pod in cluster.get("pods -l app=shims")]
        return [status["restartCount"] > 0 and status["ready"] for status in statuses]

    eventually("the restarts", lambda: restarted_pods() == [True, False, True, True])
    eventually("the web server's restart", lambda: [count > 0 for count in cluster.restarts()] == [False, False, True])
    cluster.wait_until_whole()
    wait_for_shims(cluster, SHIMS)
    assert_exec_and_logs_work(cluster)


def test_a_reboot(cluster):
    each(cluster.nodes, lambda node: node.reboot())
    wait_for_restarts(cluster, [1, 1, 1, 1])
    cluster.assert_recovers(restarts=[1, 1, 1])
    wait_for_shims(cluster, SHIMS)
    assert_exec_and_logs_work(cluster)


def test_the_released_agent_and_back(cluster, released):
    def switch_agents(program):
        def switch(node):
            node.put(program, "/usr/bin/skiff.new")
            node.sh("mv /usr/bin/skiff.new /usr/bin/skiff; systemctl restart skiff-agent")

        each(cluster.nodes, switch)

    # The released agent adopts the pods in their shared shims. Its own pods have two shims each.
    switch_agents(released)
    for node in cluster.nodes:
        add_pod(cluster, node, "third")
    wait_for_restarts(cluster, [0] * 6)
    assert_exec_and_logs_work(cluster)
    wait_for_shims(cluster, [6, 3])

    # The upgrade restarts no pod. A container joins its sandbox's shim when it restarts for another reason.
    switch_agents(SKIFF)
    cluster.assert_recovers(restarts=[0, 0, 0])
    wait_for_restarts(cluster, [0] * 6)
    wait_for_shims(cluster, [6, 3])
    each(cluster.nodes, lambda node: node.sh(f"kill -9 {pid_of(node, 'third')}"))
    wait_for_restarts(cluster, [0, 0, 1, 0, 0, 1])
    wait_for_shims(cluster, [5, 2])
    assert_exec_and_logs_work(cluster)

    cluster.kubectl("delete pods -l app=shims")
    wait_for_shims(cluster, [2, 1])
