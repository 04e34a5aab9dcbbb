"""The number of shims, and what hundreds of starts and deletions leave behind."""

import math

from .node import eventually, is_ready, pod_manifest, shim_sockets, shims

PODS = 500


def test_pods_need_few_shims(node):
    node.run_pods([pod_manifest(f"pod-{number}") for number in range(20)])
    assert len(shims()) == math.ceil(20 / node.pods_per_shim)

    # A new agent continues the groups, and restarts no pod.
    before = shims()
    node.kill_skiff()
    node.start_skiff()
    node.run_pods([pod_manifest(f"pod-{number}") for number in range(20, 24)])
    assert len(shims()) == 24 // node.pods_per_shim
    assert before <= shims()
    assert {pod["status"]["containerStatuses"][0]["restartCount"] for pod in node.pods().values()} == {0}


def test_500_pods_come_and_go_without_a_failure_or_a_leftover(node):
    # Each wave starts while the previous wave is deleted. After a small wave, new pods join shims that are about to exit.
    wave_sizes = [1, 1, 2, 1, 3, 9, 1, 32]
    waves = wave_sizes * (PODS // sum(wave_sizes))
    assert sum(waves) == PODS

    previous_wave = []
    for number, size in enumerate(waves):
        wave = [f"wave-{number}-pod-{index}" for index in range(size)]
        if previous_wave:
            node.kubectl("delete", "pods", "--wait=false", *previous_wave)
        node.create([pod_manifest(name, restartPolicy="Never") for name in wave])
        eventually(f"wave {number}", lambda names=wave: are_ready(node, names))
        previous_wave = wave

    node.kubectl("delete", "pods", "--all")
    eventually("no containers", lambda: not node.docker.run("ps", "--all", "--quiet"))
    eventually("no shims", lambda: not shims())
    assert shim_sockets() == []
    assert node.warnings() == []


def are_ready(node, names):
    pods = node.pods()
    assert [name for name in names if pods[name]["status"]["phase"] == "Failed"] == []
    return all(is_ready(pods[name]) for name in names)
