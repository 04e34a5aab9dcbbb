"""The loss of the first machine, which is the only master and holds a claim."""

import base64
from collections.abc import Iterator

import pytest

from .cluster import Cluster, each
from .guest import Guest, end
from .host import eventually
from .network import Network

FLAGS = "--tls-san skiff.home.test --backup-dir /var/backups/skiff --backup-keep 5"


@pytest.fixture
def pair(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Two machines without Skiff. The first is to be master and node."""
    with Network() as network:
        cluster, failures = Cluster(network), request.session.testsfailed
        cluster.master, cluster.guests = cluster.nodes[0], cluster.nodes
        try:
            each(cluster.guests, start_empty)
            yield cluster
        finally:
            end(cluster.guests, request.node.name, failed=request.session.testsfailed > failures)


def start_empty(guest: Guest) -> None:
    guest.start_bare()
    guest.receive_package()
    guest.sh("dpkg --install skiff_*.deb; docker load <skiff-images*; test ! -e /var/lib/skiff; test ! -e /etc/skiff")


def test_a_dead_first_machine_is_recovered(pair: Cluster) -> None:
    first, other = pair.nodes
    first.sh(f"skiff install up {FLAGS}; skiff key recovery recovery.key")
    key = first.sh("base64 recovery.key")
    other.sh(f"skiff install agent {pair.join_flags()}")
    pair.fetch_kubeconfig()
    pair.deploy()
    first.sh("skiff key rotate")
    pair.kubectl("create secret generic password --from-literal word=swordfish")
    photo = pair.kubectl("exec diary -- sh -c 'head -c 100000 /dev/urandom >/data/photo; md5sum /data/photo'")
    backup = first.sh("skiff backup --volumes skiff.backup >&2; base64 skiff.backup")
    settings = set(first.sh("grep ^SKIFF /etc/skiff/up.env").splitlines())
    containers = other.sh("docker ps --quiet")

    # The new machine has the dead one's address, and only these two files.
    first.cut_power()
    start_empty(first)
    first.sh("base64 -d >skiff.backup", given=backup)
    first.sh("base64 -d >recovery.key", given=key)
    print(first.sh("skiff restore skiff.backup --recovery-key recovery.key --install 2>&1"))

    # The kubeconfig and the other node are those from before the accident.
    pair.wait_until_whole()
    assert base64.b64decode(pair.field("secret password", ".data.word")) == b"swordfish"
    assert pair.kubectl("exec diary -- md5sum /data/photo") == photo
    assert pair.diary() == ["started", "started"]
    assert other.sh("docker ps --quiet") == containers
    pair.run_pod("new", other, "true")
    eventually("a new pod on the other node", lambda: pair.field("pod new", ".status.phase") == "Succeeded")
    assert first.sh("systemctl is-enabled skiff") == "enabled"
    assert settings <= set(first.sh("cat /etc/skiff/up.env").splitlines())
    eventually("a scheduled backup", lambda: first.sh("ls /var/backups/skiff"))
