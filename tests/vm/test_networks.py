"""New addresses, firewalls and a VPN."""

import pytest

from .cluster import each
from .host import eventually


def renew(guest, address):
    guest.network.assign(guest.name, address)
    guest.sh("networkctl reconfigure eth1")
    eventually("the new lease", lambda: guest.sh("ip -4 -o address show eth1 | awk '{print $4}'") == f"{address}/24")


def test_new_dhcp_address_of_a_node(cluster):
    renew(cluster.nodes[0], "192.168.56.121")
    eventually("the node to follow", lambda: cluster.node_addresses()[0] == "192.168.56.121")
    cluster.assert_recovers(restarts=[0, 0, 0])


def test_new_dhcp_address_of_the_master(cluster):
    renew(cluster.master, "192.168.56.111")
    eventually("the master to follow", lambda: "192.168.56.111" in cluster.join_flags())
    each(cluster.nodes, lambda node: node.sh("skiff install agent --server https://192.168.56.111:6443"))
    cluster.fetch_kubeconfig()
    cluster.assert_recovers(restarts=[0, 0, 0])


# The commands that close a firewall, and that reload it.
FIREWALLS = {
    "firewalld": ("systemctl enable --now firewalld; until firewall-cmd --state; do sleep 1; done", "firewall-cmd --reload"),
    "ufw": ("ufw allow ssh; ufw --force enable", "ufw reload"),
}


@pytest.mark.parametrize("firewall", FIREWALLS)
def test_cure_of_skiff_check_opens(cluster, firewall):
    close, reload = FIREWALLS[firewall]

    def cure(guest):
        guest.sh(close)
        findings = [finding for finding in guest.check() if finding["subject"] == "firewall"]
        assert findings, f"{guest.name} overlooks it"
        for finding in findings:
            guest.sh(finding["cure"])
        # Connections from before the firewall would hide a closed port.
        guest.sh(f"{reload}; systemctl restart 'skiff*.service'")

    for guests in [[cluster.master], cluster.nodes]:
        each(guests, cure)
    cluster.wait_until_whole()
    cluster.kubectl("label nodes --all skiff.dev/tunnel=true")
    eventually("the tunnel", lambda: all("onlink" in node.sh("ip route") for node in cluster.nodes))
    cluster.wait_until_whole()
    assert each(cluster.guests, lambda guest: guest.check()) == [[], [], []]


def test_nodes_over_wireguard(cluster):
    inner = {guest: f"10.8.0.{number}" for number, guest in enumerate(cluster.guests, 1)}
    keys = {guest: guest.sh("wg genkey | tee key | wg pubkey") for guest in cluster.guests}
    for guest in cluster.guests:
        guest.sh("ip link add wg0 type wireguard; wg set wg0 listen-port 51820 private-key key")
        for peer in set(cluster.guests) - {guest}:
            guest.sh(f"wg set wg0 peer {keys[peer]} endpoint {peer.address}:51820 allowed-ips {inner[peer]}")
        guest.sh(f"ip address add {inner[guest]}/24 dev wg0; ip link set wg0 up")
        # Nothing else passes between the guests.
        guest.sh("""nft 'add table ip apart; add chain ip apart out { type filter hook postrouting priority 200; }
            add rule ip apart out udp dport 51820 accept; add rule ip apart out oif eth1 ip daddr != 192.168.56.1 drop'""")
    cluster.master.sh("skiff install server --node-ip 10.8.0.1")
    each(cluster.nodes, lambda node: node.sh("skiff install agent --server https://10.8.0.1:6443"))
    eventually("the nodes to move", lambda: cluster.node_addresses() == ["10.8.0.2", "10.8.0.3"])
    cluster.assert_recovers(restarts=[0, 0, 0])
