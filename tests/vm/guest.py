"""One virtual machine under QEMU: its power, its snapshot, and commands over SSH."""

import json
import re
import socket
import subprocess
import time
import zlib

from harness.settings import REPOSITORY

from .host import WORK, eventually, run
from .network import NUMBERS, mac

IMAGE = WORK / "image"
LOGS = WORK / "logs"
KERNEL_FLAGS = (
    "root=/dev/vda ro console=ttyS0 quiet net.ifnames=0 no_timer_check systemd.ssh_auto=no"
    " systemd.default_timeout_start_sec=600 systemd.default_device_timeout_sec=600"
    # These save time under emulation.
    " norandmaps nokaslr mitigations=off init_on_alloc=0 cryptomgr.notests module_blacklist=drm,floppy,ata_piix,ata_generic,psmouse"
)


class Guest:
    def __init__(self, name, network, *, mebibytes=1024, kernel_flags=""):
        self.name, self.network = name, network
        self.mebibytes, self.kernel_flags = mebibytes, kernel_flags
        # A snapshot fits only the machine that it was taken of.
        self.disk = WORK / "disks" / f"{name}-{mebibytes}-{zlib.crc32(kernel_flags.encode())}.qcow2"
        self.ssh_port, self.monitor_port = 2200 + NUMBERS[name], 4400 + NUMBERS[name]
        self.console = LOGS / f"{name}.console"
        self.process = None

    @property
    def address(self):
        return self.network.addresses[self.name]

    def start_bare(self):
        """Starts it without Skiff. Its first boot takes minutes, so a snapshot keeps the result."""
        if " bare " in run("qemu-img", "snapshot", "-l", self.disk, check=False):
            self.restore("bare")
            return
        run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", IMAGE / "disk.img", self.disk)
        self.power_on()
        self.wait_for_boot()
        assert self.sh("systemctl is-system-running --wait || systemctl --failed") == "running"
        self.save("bare")

    def save(self, snapshot):
        refusal = self.monitor(f"savevm {snapshot}")
        assert not refusal, refusal

    def restore(self, snapshot):
        self.power_on("-loadvm", snapshot)
        self.wait_for_boot()
        self.sh(f"date --set=@{time.time()}")

    def power_on(self, *flags):
        """Starts it with two cards: 10.0.2.15 with the default route, and the guests' network."""
        LOGS.mkdir(exist_ok=True)
        self.console.write_text("")
        # One CPU: with two, QEMU 7.2 can miss that the kernel patches its own code, and the guest panics.
        hardware = f"""-nodefaults -display none -accel tcg -cpu Nehalem -m {self.mebibytes}
            -device virtio-rng-pci -qmp tcp:127.0.0.1:{self.monitor_port},server=on,wait=off
            -nic user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{self.ssh_port}-:22
            -nic tap,model=virtio-net-pci,ifname={self.name},script=no,downscript=no,mac={mac(self.name)}"""
        self.process = subprocess.Popen(
            ["qemu-system-x86_64", *hardware.split(), *flags]
            + ["-kernel", IMAGE / "vmlinuz", "-initrd", IMAGE / "initrd.img"]
            + ["-append", f"{KERNEL_FLAGS} systemd.hostname={self.name} {self.kernel_flags}"]
            + ["-drive", f"file={self.disk},if=virtio,cache=unsafe", "-serial", f"file:{self.console}"],
            stdin=subprocess.DEVNULL,
        )

    def cut_power(self):
        """Ends it at once: all that the guest has not written to its disk is lost."""
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def wait_for_boot(self, other_than=None):
        def booted():
            if self.process.poll() is not None:
                raise ChildProcessError(f"QEMU of {self.name} has ended with {self.process.returncode}")
            if b"Kernel panic" in self.console.read_bytes():
                raise ChildProcessError(f"the kernel of {self.name} has panicked; see {self.console}")
            return self.boot_id() != other_than

        eventually(f"{self.name} to answer", booted)

    def boot_id(self):
        return self.sh("cat /proc/sys/kernel/random/boot_id")

    def reboot(self):
        before = self.boot_id()
        self.sh("systemctl reboot", check=False)
        self.wait_for_boot(other_than=before)

    def shut_down(self):
        self.sh("systemctl poweroff", check=False)
        eventually(f"{self.name} to be off", lambda: self.process.poll() is not None)

    def suspend(self):
        self.sh("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl suspend")
        eventually(f"{self.name} to sleep", lambda: "suspended" in self.monitor("info status"))

    def resume(self, days_later):
        """Wakes it with another date in its hardware clock, from which the kernel learns how long it slept."""
        date = time.gmtime(time.time() + days_later * 86400)
        for register, value in [(7, 1), (9, date.tm_year % 100), (8, date.tm_mon), (7, date.tm_mday)]:
            self.monitor(f"o /b 0x70 {register}")
            self.monitor(f"o /b 0x71 0x{value}")  # The clock counts in binary-coded decimals.
        self.monitor("system_wakeup")

    def monitor(self, line):
        """Runs a command of QEMU's monitor."""
        requests = [{"execute": "qmp_capabilities"}, {"execute": "human-monitor-command", "arguments": {"command-line": line}}]
        with socket.create_connection(("127.0.0.1", self.monitor_port)) as connection:
            connection.sendall("".join(map(json.dumps, requests)).encode())
            answers = (answer for answer in map(json.loads, connection.makefile()) if answer.keys() & {"return", "error"})
            return [next(answers)["return"] for _ in requests][-1]

    def sh(self, script, **options):
        """Runs a script as root and returns its output."""
        ssh = ["ssh", "-F", REPOSITORY / "tests/vm/ssh_config", "-p", self.ssh_port, self.name]
        return run(*ssh, f"set -eo pipefail; {script}", cwd=WORK, **options)

    def put(self, file, path):
        with file.open("rb") as content:
            self.sh(f"install -D /dev/stdin '{path}'", stdin=content)

    def receive_package(self):
        """Copies the files that docs/reference/installation.md#builds-and-packages lists for a machine without a network."""
        for file in [*WORK.glob("package/*.deb"), REPOSITORY / "packaging/provision"]:
            self.put(file, file.name)
        with subprocess.Popen("docker save skiff-example/busybox | gzip", shell=True, stdout=subprocess.PIPE) as images:
            self.sh("cat >skiff-images.tar.gz", stdin=images.stdout)

    def load_images(self, *names):
        """Copies images from the host's Docker."""
        with subprocess.Popen(["docker", "save", *names], stdout=subprocess.PIPE) as images:
            self.sh("docker load", stdin=images.stdout)

    def check(self):
        """The findings of `skiff check` that are not ok, but these: guests have no time server, no backups, and slow disks."""
        expected = [("warning", "clock"), ("warning", "backups"), ("warning", "store")]
        findings = json.loads(self.sh("skiff check -o json || true"))["findings"]
        return [finding for finding in findings if finding["level"] != "ok" and (finding["level"], finding["subject"]) not in expected]

    def save_journal(self, test):
        journal = self.sh("journalctl --no-pager --no-hostname --lines=3000", check=False)
        (LOGS / f"{test}.{self.name}.journal").write_text(journal)


def end(guests, test, failed):
    """Cuts the guests' power. After a failure, it saves their journals first."""
    try:
        for guest in guests if failed else []:
            guest.save_journal(re.sub(r"\W+", "-", test))
    finally:
        for guest in guests:
            guest.cut_power()
