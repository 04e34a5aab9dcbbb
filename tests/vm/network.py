"""The guests' second network, like VirtualBox's host-only one: a bridge with a DHCP server."""

import signal
import subprocess

from .host import WORK, run

PREFIX = "192.168.56"
# The last byte of each guest's hardware address and of its first IP address.
NUMBERS = {"master": 11, "node-1": 21, "node-2": 22, "solo": 31}


def mac(name):
    return f"52:54:00:56:00:{NUMBERS[name]}"


class Network:
    def __enter__(self):
        assert not run("ip", "route"), "the network is in use; use either `solo` or `cluster` in one file"
        lines = ["link set lo up", "link add guests up address 52:54:00:56:00:01 type bridge"]
        lines += [f"address add {PREFIX}.1/24 dev guests"]
        for name in NUMBERS:
            lines += [f"tuntap add dev {name} mode tap", f"link set dev {name} up master guests"]
        run("ip", "-batch", "-", given="\n".join(lines))
        self.addresses = {name: f"{PREFIX}.{number}" for name, number in NUMBERS.items()}
        self.write_leases()
        flags = "--keep-in-foreground --conf-file=/dev/null --pid-file --port=0 --user=root --leasefile-ro"
        dhcp = f"--dhcp-authoritative --dhcp-range={PREFIX}.0,static,30d --dhcp-option=option:router"
        self.server = subprocess.Popen(["dnsmasq", *flags.split(), *dhcp.split(), f"--dhcp-hostsfile={WORK}/leases"])
        return self

    def __exit__(self, *_):
        self.server.terminate()
        self.server.wait()
        for link in ["guests", *NUMBERS]:
            run("ip", "link", "delete", "dev", link)

    def assign(self, name, address):
        """Gives a guest another address with its next lease."""
        self.addresses[name] = address
        self.write_leases()
        self.server.send_signal(signal.SIGHUP)

    def write_leases(self):
        (WORK / "leases").write_text("".join(f"{mac(name)},{address}\n" for name, address in self.addresses.items()))
