"""The fixture `node`. Each test runs twice: with one shim for each pod, and with up to eight pods in a shim."""

import os

import pytest

from harness.commands import run
from harness.directories import scratch_directory
from harness.namespaces import enter_private_network, enter_process_namespace
from harness.preparation import first_in_path, prepare, require_program, require_root
from harness.settings import REPOSITORY, SKIFF, SKIFFCTL, TARGET

from .node import SHIM_SOCKETS, Node


@pytest.fixture(scope="package")
def prepared():
    require_root()
    require_program(SKIFF)
    require_program(SKIFFCTL)
    prepare("scripts/install-deps", "--shims")
    prepare("scripts/build-images")
    docker_programs = REPOSITORY / (os.environ.get("DOCKER_BIN") or prepare("scripts/unpack-docker"))
    assert (docker_programs / "dockerd").exists(), "DOCKER_BIN must be a directory that contains dockerd"
    with first_in_path(docker_programs):
        yield


@pytest.fixture(scope="package")
def isolated(prepared):
    """The tests see only their own processes and shims' sockets, and everything ends with the run."""
    enter_private_network()
    enter_process_namespace()
    run("mount", "--mkdir", "-t", "tmpfs", "none", SHIM_SOCKETS.parent)


@pytest.fixture(params=[1, 8], ids=["each-pod", "eight-pods"])
def node(isolated, request):
    logs = TARGET / "shims" / request.node.name
    logs.mkdir(parents=True, exist_ok=True)
    for old_log in logs.iterdir():
        old_log.unlink()

    with scratch_directory("skiff-shims-") as directory:
        node = Node(directory, logs, pods_per_shim=request.param)
        try:
            node.start()
            yield node
        finally:
            node.stop()
