"""Shims that crash, and containers that Docker lists as running after their processes have gone."""

import os
import signal
import time

from .node import eventually, is_ready, parent_of, pod_manifest, shim_sockets, shims

# A shim repeats its report of an exit for about 15 seconds. After a longer outage of containerd, the report is lost.
LONG_OUTAGE_SECONDS = 30


def wait_for_restart(node, pod):
    # If a container ends a moment before its sandbox, its first restart can fail.
    eventually(f"the restart of {pod}", lambda: node.status_of(pod)["restartCount"] >= 1 and is_ready(node.pods()[pod]))


def test_a_killed_shim_restarts_only_its_own_pods(node):
    names = [f"pod-{number}" for number in range(10)]
    node.run_pods([pod_manifest(name) for name in names])
    shim_of = {name: parent_of(node.pid_of(name)) for name in names}
    victims = [name for name in names if shim_of[name] == shim_of["pod-0"]]
    assert len(victims) <= node.pods_per_shim

    os.kill(shim_of["pod-0"], signal.SIGKILL)
    for name in victims:
        wait_for_restart(node, name)
    assert [name for name in names if node.status_of(name)["restartCount"]] == victims


def test_exits_during_an_outage_of_containerd_are_noticed(node):
    node.run_pods([
        pod_manifest("server"),
        pod_manifest("job", restartPolicy="Never"),
        pod_manifest("without-sandbox"),
        pod_manifest("bystander"),
    ])
    victims = [node.pid_of("server"), node.pid_of("job"), node.pid_of("without-sandbox", "/sandbox")]

    node.docker.stop_daemon("containerd")
    for pid in victims:
        os.kill(pid, signal.SIGKILL)
    time.sleep(LONG_OUTAGE_SECONDS)
    node.docker.start_containerd()

    wait_for_restart(node, "server")
    wait_for_restart(node, "without-sandbox")
    eventually("the job's end", lambda: node.pods()["job"]["status"]["phase"] != "Running")
    assert node.pods()["job"]["status"]["phase"] == "Failed"
    assert node.status_of("bystander")["restartCount"] == 0

    # In the end, Docker agrees: three pods run, each with a sandbox and a container.
    eventually("Docker's list", lambda: len(node.docker.run("ps", "--quiet").split()) == 6)

    # Docker now says that the lost containers have succeeded. Not even a new agent may believe that.
    node.kill_skiff()
    node.start_skiff()
    node.create([pod_manifest("later")])
    eventually("a pod of the new agent", lambda: is_ready(node.pods()["later"]))
    for ended in node.status_of("job")["state"], node.status_of("server")["lastState"]:
        assert ended["terminated"]["exitCode"] == 137
        assert ended["terminated"]["reason"] == "ContainerStatusUnknown"


def test_a_job_keeps_its_exit_code_if_containerd_is_only_slow(node):
    node.run_pods([pod_manifest("job", "trap 'exit 0' TERM; sleep 9999 & wait", restartPolicy="Never")])
    pid = node.pid_of("job")

    # The pause is so long that the agent asks about the exit. But no event gets lost.
    containerd = node.docker.daemons["containerd"]
    containerd.send_signal(signal.SIGSTOP)
    os.kill(pid, signal.SIGTERM)
    time.sleep(25)
    containerd.send_signal(signal.SIGCONT)
    eventually("the job's end", lambda: node.pods()["job"]["status"]["phase"] != "Running")
    assert node.pods()["job"]["status"]["phase"] == "Succeeded"


def test_an_exit_is_noticed_even_if_no_agent_was_running(node):
    node.run_pods([pod_manifest("server")])
    pid = node.pid_of("server")

    node.kill_skiff()
    node.docker.stop_daemon("containerd")
    os.kill(pid, signal.SIGKILL)
    time.sleep(LONG_OUTAGE_SECONDS)
    node.docker.start_containerd()
    node.start_skiff()
    wait_for_restart(node, "server")


def test_a_pod_survives_a_second_shim_that_takes_over_the_socket(node):
    node.run_pods([pod_manifest("server")])
    old_sandbox = node.pid_of("server", "/sandbox")

    # Without the socket file, the next container of the pod starts a second shim under the same name.
    [socket] = shim_sockets()
    socket.unlink()
    os.kill(node.pid_of("server"), signal.SIGKILL)
    wait_for_restart(node, "server")
    assert len(shims()) == 2

    # The new containerd finds only the second shim, and kills the sandbox of the first shim.
    node.docker.stop_daemon("containerd")
    node.docker.start_containerd()
    eventually("a new container", lambda: node.status_of("server")["restartCount"] == 2 and is_ready(node.pods()["server"]))
    assert node.pid_of("server", "/sandbox") != old_sandbox
