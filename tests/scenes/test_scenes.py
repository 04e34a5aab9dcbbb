"""Plays each scene without and with the mesh, and compares the observations.

The cases of a phase play side by side in one lab, because they mostly wait, and because they share the phase's fault.
So a fixture plays a whole phase, and each test judges the two observations of one case.
"""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.commands import finish
from harness.lab import Lab
from harness.preparation import prepare, selected
from harness.settings import TARGET

from .differences import DIFFERENCES
from .faults import Fault
from .in_pods.catalogue import CASES
from .stage import Stage, server_of

pytestmark = pytest.mark.mesh_scenes

IMAGE, QUICK_IMAGE = "skiff-test/scenes:v1", "skiff-example/python:latest"
LISTED = {name: observation for cases in DIFFERENCES.values() for name, observation in cases.items()}
# The power cut comes last, because its node does not return.
PHASES = ["ordinary", "partition", "power cut"]
# Scenes mostly wait, so two cores carry this many.
SIDE_BY_SIDE = 16


def phase_of(case):
    """The slow scenes play during the whole ordinary phase."""
    return "ordinary" if case.scene.phase == "slow" else case.scene.phase


def parameters():
    cases = sorted(CASES.values(), key=lambda case: PHASES.index(phase_of(case)))
    return [
        pytest.param(phase_of(case), case, id=case.name, marks=[pytest.mark.quick_scenes] if case.scene.is_quick else [])
        for case in cases
    ]


@pytest.mark.quick_scenes
def test_each_listed_difference_is_a_difference_of_a_case():
    for name, observation in LISTED.items():
        assert name in CASES
        assert observation != CASES[name].scene.expects, name


@pytest.mark.parametrize(("observations", "case"), parameters(), indirect=["observations"], scope="module")
def test_scene(observations, case):
    without_mesh, with_mesh = observations[case.name]
    assert without_mesh == case.scene.expects
    if case.name in LISTED:
        assert with_mesh != case.scene.expects, "the case no longer differs; remove it from differences.py"
    assert with_mesh == LISTED.get(case.name, case.scene.expects)


@pytest.fixture(scope="module")
def cases(request):
    return selected(request, "case")


@pytest.fixture(scope="module")
def image(cases):
    prepare("scripts/install-deps", "--scenes")
    if all(case.scene.is_quick for case in cases):
        prepare("scripts/build-images")
        return QUICK_IMAGE
    prepare("scripts/build-images", "--scenes")
    return IMAGE


@pytest.fixture(scope="module")
def lab(image, request):
    with Lab(TARGET / "scenes") as lab:
        lab.up("--nodes=2")
        yield lab
        if request.session.testsfailed:
            keep_mesh_logs(lab)


@pytest.fixture(scope="module")
def stages(lab, image, cases):
    """The namespace without the mesh, and the namespace with the mesh. Their shared pods are ready."""
    stages = [Stage(lab, image, has_mesh=False), Stage(lab, image, has_mesh=True)]
    for stage in stages:
        stage.set_up(cases)
    shared_servers = {server_of(case) for case in cases if case.scene.pod == "shared"}
    for stage in stages:
        for app in ["client", "outsider", *shared_servers]:
            stage.await_pod(app)
    return stages


@pytest.fixture(scope="module")
def observations(lab, stages, cases, request):
    """Plays one phase. Returns the observations on both stages, by the name of the case."""
    phase = request.param
    players = [case for case in cases if phase_of(case) == phase]
    play_count = len(players) * len(stages)
    fault = None
    if phase != "ordinary":
        keep_mesh_logs(lab)
        fault = Fault(lab, phase, play_count)

    # Only the ordinary scenes take turns. The slow ones begin at once, and a fault waits for all of its players.
    in_turns = ThreadPoolExecutor(SIDE_BY_SIDE)
    at_once = ThreadPoolExecutor(play_count)
    try:
        plays = {}
        for case in players:
            pool = in_turns if case.scene.phase == "ordinary" else at_once
            plays[case.name] = [pool.submit(stage.observe, case, fault) for stage in stages]
        if fault:
            fault.strike()
        return {name: [play.result() for play in pair] for name, pair in plays.items()}
    finally:
        # After an interruption, the threads end when the lab closes.
        for pool in (in_turns, at_once):
            pool.shutdown(wait=False, cancel_futures=True)


def keep_mesh_logs(lab):
    for pod in lab.items("pods", "-n", "kube-system", "-l", "app.kubernetes.io/name=skiff-mesh"):
        command = lab.start("skiffctl", "--request-timeout=2s", "-n", "kube-system", "logs", pod["metadata"]["name"])
        # A node without power gives no log, so its last log stays.
        try:
            log = finish(command, timeout=3).stdout
        except subprocess.TimeoutExpired:
            continue
        if log:
            (lab.logs / f"mesh-{pod['spec']['nodeName']}.log").write_text(log)
