"""Fixtures: the installed cluster, or one machine. A failed test leaves the guests' journals in target/vm/logs."""

import json
import platform
from pathlib import Path

import pytest

from harness.commands import run
from harness.directories import claim
from harness.namespaces import enter_empty_network, enter_process_namespace
from harness.preparation import prepare, released_program, require_program, require_root
from harness.settings import REPOSITORY, SKIFF, SKIFFCTL

from .cluster import SAVED, Cluster
from .guest import Guest, end
from .host import WORK
from .network import Network


@pytest.fixture(scope="package")
def prepared():
    require_root()
    assert platform.machine() == "x86_64", "the guests and their package are x86-64; run this suite on such a machine"
    require_program(SKIFF)
    require_program(SKIFFCTL)
    prepare("scripts/install-deps", "--vm")
    prepare("scripts/build-images", "--storage")
    with claim(WORK):
        prepare("tests/vm/make-inputs", SKIFF, WORK)
        yield


@pytest.fixture(scope="package")
def released(prepared):
    return released_program()


@pytest.fixture(scope="package")
def e2e_program(prepared):
    """Builds the program of tests/e2e. With these targets, the dependencies have the features of the other tests."""
    targets = ["--workspace", "--test=programs", "--test=e2e"]
    output = run("scripts/cargo", "test", "--no-run", *targets, "--message-format=json-render-diagnostics", cwd=REPOSITORY, timeout=None)
    artifacts = [message for message in map(json.loads, output.splitlines()) if message.get("executable")]
    return next(Path(artifact["executable"]) for artifact in artifacts if artifact["target"]["name"] == "e2e")


@pytest.fixture(scope="package", autouse=True)
def isolated(prepared, request):
    """The guests have no way out, and end with the run."""
    # A build may have to download, so it must happen before the network is gone.
    for program in ["released", "e2e_program"]:
        if any(program in item.fixturenames for item in request.session.items):
            request.getfixturevalue(program)
    enter_empty_network()
    enter_process_namespace()


@pytest.fixture(scope="package")
def snapshot():
    if SAVED.exists():
        return
    with Network() as network:
        cluster = Cluster(network)
        try:
            cluster.install()
            cluster.save()
        finally:
            end(cluster.guests, "install", failed=not SAVED.exists())


@pytest.fixture
def cluster(snapshot, request):
    with Network() as network:
        cluster, failures = Cluster(network), request.session.testsfailed
        try:
            cluster.restore()
            yield cluster
            if request.session.testsfailed > failures:
                print(cluster.kubectl("get nodes,pods -o wide --request-timeout=10s", check=False))
                print(cluster.kubectl("get events --field-selector type=Warning --request-timeout=10s", check=False))
        finally:
            end(cluster.guests, request.node.name, failed=request.session.testsfailed > failures)


@pytest.fixture(scope="module")
def solo(request):
    """A larger machine for the tests of one file, with the package installed and no cluster."""
    with Network() as network:
        guest, failures = Guest("solo", network, mebibytes=3072), request.session.testsfailed
        try:
            guest.start_bare()
            guest.receive_package()
            guest.sh("apt-get install -y ./skiff_*.deb; docker load <skiff-images*")
            yield guest
        finally:
            end([guest], request.node.name, failed=request.session.testsfailed > failures)
