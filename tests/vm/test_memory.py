"""Memory on cgroup v2: limits, eviction, the OOM killer, and a kernel without the controller."""

from .host import eventually

LIMITED = {"limits": {"memory": "32Mi"}}
OVERRUN = "dd if=/dev/zero of=/dev/null bs=60M count=1"


def test_oom_kill_ends_the_whole_container(cluster):
    cluster.run_pod("at-once", cluster.nodes[0], f"{OVERRUN}; sleep 9999", resources=LIMITED)
    cluster.run_pod("later", cluster.nodes[1], "sleep 9999", resources=LIMITED)
    eventually("the pod", lambda: cluster.field("pod later", ".status.phase") == "Running")
    cluster.nodes[1].sh("systemctl daemon-reload")
    cluster.kubectl(f"exec later -- {OVERRUN}", check=False)
    ended = ".items[*].status.containerStatuses[0].state.terminated"
    eventually("both to end", lambda: cluster.field("pods at-once later", f"{ended}.exitCode") == "137 137")
    assert cluster.field("pods at-once later", f"{ended}.reason") == "OOMKilled OOMKilled"


def test_usage_is_measured(cluster):
    cluster.run_pod("holder", cluster.nodes[0], "dd if=/dev/zero bs=40M | sleep 9999")
    eventually("its figure", lambda: 40 <= int(cluster.kubectl("top pod holder --no-headers").split()[2].removesuffix("Mi")) < 60)


def test_memory_pressure_evicts_the_greedy_pod(cluster):
    # Each `dd` keeps its buffer, because nobody reads from it.
    cluster.run_pod("greedy", cluster.nodes[0], "dd if=/dev/zero bs=350M | sleep 9999 & while sleep 2; do dd if=/dev/zero bs=8M | sleep 9999 & done")
    eventually("its end", lambda: cluster.field("pod greedy", ".status.phase") == "Failed")
    assert cluster.field("pod greedy", ".status.reason") == "Evicted"
    pressure = ".status.conditions[?(@.type=='MemoryPressure')].status"
    eventually("the condition", lambda: cluster.field("node node-1", pressure) == "True")
    cluster.assert_recovers(restarts=[0, 0, 0])


def test_oom_killer_takes_pods_before_skiff(cluster):
    node = cluster.nodes[1]
    agent = node.sh("pidof skiff")
    for guest in cluster.guests:
        assert guest.sh("cat /proc/$(pidof skiff)/oom_score_adj") == "-999"
    node.sh("echo f >/proc/sysrq-trigger")
    eventually("the kernel's choice", lambda: cluster.restarts() == [0, 0, 1])
    assert node.sh("pidof skiff") == agent
    cluster.wait_until_whole()


def test_kernel_without_the_memory_controller(cluster):
    node = cluster.nodes[1]
    node.shut_down()
    node.kernel_flags = "cgroup_disable=memory"
    node.power_on()
    node.wait_for_boot()
    cluster.wait_until_whole()
    assert "cgroup_enable=memory" in str(node.check())
    assert "cgroup_enable=memory" in node.sh("journalctl --boot --unit skiff-agent")
    cluster.run_pod("unlimited", node, f"{OVERRUN} && echo survived; sleep 9999", resources=LIMITED)
    eventually("the pod", lambda: "survived" in cluster.kubectl("logs unlimited"))
    warnings = "events --field-selector type=Warning,involvedObject.name=unlimited"
    eventually("a warning", lambda: "memory" in cluster.field(warnings, ".items[*].message"))
    assert "Resize" not in cluster.kubectl("describe pod unlimited")
