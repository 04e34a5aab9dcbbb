"""The package from its installation without flags to its removal."""

import re

from .cluster import FOOTPRINT, each, fetch
from .host import eventually


def test_guests_are_what_people_have(cluster, capsys):
    node = cluster.nodes[0]
    docker = node.sh("docker info --format '{{.CgroupDriver}} v{{.CgroupVersion}} {{.SecurityOptions}}'")
    assert docker.startswith("systemd v2") and "apparmor" in docker
    assert cluster.kubectl("exec diary -- cat /proc/1/attr/current") == "docker-default (enforce)"
    assert "src 10.0.2.15" in node.sh("ip route get 192.0.2.1")
    with capsys.disabled():
        print("\nDebian", node.sh("cat /etc/debian_version; dpkg-query -W linux-image-amd64 systemd docker.io nftables firewalld"))


def test_defaults_fit_two_networks(cluster):
    assert cluster.node_addresses() == [node.address for node in cluster.nodes]
    assert cluster.field("endpointslice kubernetes", ".endpoints[*].addresses[*]") == cluster.master.address
    assert each(cluster.nodes, lambda node: node.check()) == [[], []]
    # A heartbeat from before the restored guests got their clocks set looks like a skew.
    eventually("a master without findings", lambda: cluster.master.check() == [])
    assert "nothing to change" in cluster.master.sh("./provision server 2>&1")


def test_an_ordinary_user_gets_access(cluster):
    master = cluster.master
    assert "skiff kubeconfig" in master.sh("! sudo -iu student skiffctl get nodes 2>&1")
    master.sh("skiff kubeconfig --user student")
    assert master.sh("sudo -iu student kubectl get nodes -o name").split() == ["node/node-1", "node/node-2"]


def test_guestbook_runs_across_nodes(cluster):
    each(cluster.nodes, lambda node: node.load_images("skiff-example/redis:v1", "skiff-example/flask-web:v1"))
    cluster.kubectl("apply -f examples/guestbook")
    eventually("the guestbook", lambda: cluster.field("deployments", ".items[*].status.readyReplicas") == "2 1")
    nodes = {pod["metadata"]["name"]: pod["spec"]["nodeName"] for pod in cluster.get("pods -l app=flask-app")}
    assert sorted(nodes.values()) == ["node-1", "node-2"]
    paths, counts = set(), []

    def every_port_leads_to_every_node():
        for node in cluster.nodes:
            pod, count = re.fullmatch(r"\[(.*)\] Redis counter value=(\d+)", fetch(f"http://{node.address}:30080")).groups()
            paths.add((node.name, nodes[pod]))
            counts.append(int(count))
        return len(paths) == 4

    eventually("answers from both nodes", every_port_leads_to_every_node)
    assert counts == sorted(set(counts)), "all count in one Redis"


def test_uninstall_leaves_nothing(cluster):
    # Take the recovery key away. Otherwise a backup may have created a key that a purge keeps.
    cluster.master.sh("skiff key recovery recovery.key")
    # Both ways of the manual: with `skiff uninstall --purge` first, and by the package alone.
    each([cluster.nodes[0], cluster.master], lambda guest: guest.sh("skiff uninstall --purge"))
    each(cluster.guests, lambda guest: guest.sh("apt-get purge -y skiff"))
    for guest in cluster.guests:
        assert guest.sh(FOOTPRINT) == guest.sh("cat footprint"), guest.name
        assert guest.sh("find /etc /run /sys/fs/cgroup /usr/{bin,lib/systemd,local,share} /var/lib -iname '*skiff*'") == ""
        assert guest.sh("systemctl list-units --all --no-legend '*skiff*'; pgrep -ax skiff || true") == ""
