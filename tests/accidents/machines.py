"""Machines with systemd, Docker and a disk of their own, as containers of systemd-nspawn.

The caller has its own network, mount and PID namespaces, so the machines have no way out, and end with it.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from harness import commands, waiting

NETWORK = "172.30.13"
# Seconds for a command, and for anything that a step waits for.
PATIENCE = 90
# Without an installation, `skiff` is the program under test.
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/opt/new"
STARTED = time.monotonic()
# A new machine starts at this local time, so that the nightly backup does not depend on the hour at which the suite runs.
MORNING = timedelta(hours=9)


def note(text: str) -> None:
    print(f"{time.monotonic() - STARTED:5.0f}s " + text.replace("\n", "\n         ") + "\n", end="", flush=True)


def host(script: str) -> str:
    return commands.run("bash", "-ec", script).strip()


def eventually[T](what: str, check: Callable[[], T]) -> T:
    """Repeats `check` until it passes its assertions and returns something true."""
    return waiting.eventually(what, check, seconds=PATIENCE, pause=0.5, tolerates=(AssertionError, OSError, LookupError))


def each[T](machines: Iterable[Machine], action: Callable[[Machine], T]) -> list[T]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, machines))


def cgroups(name: str) -> list[Path]:
    """A cgroup below this process's own in each hierarchy. In a shared one, a machine would stop the others' services."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    root = Path("/sys/fs/cgroup")
    mounts = {kind: root if len(own) == 1 else root / (kind.removeprefix("name=") or "unified") for kind in own}
    return [mount / own[kind].lstrip("/") / name for kind, mount in mounts.items() if mount.exists()]


def remove_cgroups(pattern: str) -> None:
    for place in cgroups(pattern):
        for top in place.parent.glob(pattern):
            for directory, _, _ in os.walk(top, topdown=False):
                os.rmdir(directory)


@dataclass
class Said:
    code: int
    text: str


class Room:
    """Three machines on a switch. They share /opt with both programs, and the backup disk /mnt/usb."""

    def __init__(self, image: Path, new: Path, old: Path, results: Path, cgroup: str) -> None:
        self.image, self.programs, self.results, self.cgroup = image, {"new": new, "old": old}, results, cgroup
        self.directory = results / "machines"
        self.usb = self.directory / "usb"
        host(f"""mount -t tmpfs tmpfs /run; mount --mkdir -t tmpfs tmpfs '{self.directory}'; cd '{self.directory}'
            mkdir -p usb opt/new opt/old; ln -s skiff opt/new/skiffctl
            ip link set lo up; ip link add switch up address 02:00:00:00:00:fe type bridge
            ip address add {NETWORK}.254/24 dev switch""")
        self.machines = [Machine(self, name, number) for number, name in enumerate(["one", "two", "three"], 1)]


class Machine:
    def __init__(self, room: Room, name: str, number: int) -> None:
        self.room, self.name, self.number = room, name, number
        self.directory = room.directory / name
        self.directory.mkdir()
        self.process: subprocess.Popen[bytes] | None = None
        self.init = 0

    def __repr__(self) -> str:
        return self.name

    @property
    def address(self) -> str:
        return f"{NETWORK}.{self.number}"

    @property
    def url(self) -> str:
        return f"https://{self.address}:6443"

    def file(self, path: str) -> Path:
        return Path(f"/proc/{self.init}/root{path}")

    def outside(self, script: str) -> str:
        return host(f"cd '{self.directory}'; {script}")

    def renew(self) -> None:
        """Starts it with an empty disk."""
        self.cut_power()
        note(f"{self} gets a new disk")
        self.outside("rm -f disk.img; truncate -s 2G disk.img; mke2fs -q -t ext4 -m 0 disk.img")
        self.power_on()
        self.sh(f"echo 127.0.1.1 {self} >>/etc/hosts; echo 'Defaults !secure_path' >/etc/sudoers.d/path")
        self.sh("docker load </srv/busybox.tar")
        self.set_time_of_day(MORNING)

    def set_time_of_day(self, local_time: timedelta) -> None:
        """Gives the services that start from now on a time zone in which it is `local_time` now."""
        minutes, seconds = divmod(int(time.time() - local_time.total_seconds()) % 86400, 60)
        zone = f"ROOM{minutes // 60}:{minutes % 60:02}:{seconds:02}"
        self.sh(f"""mkdir -p /etc/systemd/system/service.d
            printf '[Service]\\nEnvironment=TZ={zone}\\n' >/etc/systemd/system/service.d/zone.conf; systemctl daemon-reload""")

    def take_image(self) -> None:
        """Copies the disk block by block, so that the files keep their inodes."""
        note(f"{self}'s disk is imaged")
        self.outside("fsfreeze --freeze disk; cp --sparse=always disk.img saved.img; fsfreeze --unfreeze disk")

    def put_image_back(self) -> None:
        self.cut_power()
        note(f"{self} gets its image back")
        self.outside("rm disk.img; cp --sparse=always saved.img disk.img")
        self.power_on()

    def power_on(self) -> None:
        note(f"{self} boots at {self.address}")
        self.outside(f"""mount --mkdir -o loop disk.img disk; mkdir -p disk/changes disk/work disk/lib
            mount --mkdir -t overlay overlay -o 'lowerdir={self.room.image},upperdir=disk/changes,workdir=disk/work' root
            flock /run ip netns add {self}
            ip link add {self} up master switch type veth peer eth0 address 02:00:00:00:00:{self.number:02x} netns {self}
            ip -n {self} link set lo up; ip -n {self} link set eth0 up
            ip -n {self} address add {self.address}/24 dev eth0; ip -n {self} route add default via {NETWORK}.254""")
        enter = ""
        for cgroup in cgroups(f"{self.room.cgroup}-{self}"):
            cgroup.mkdir()
            if (cgroup / "cpuset.mem_exclusive").exists():
                host(f"cd '{cgroup}'; cp ../cpuset.cpus ../cpuset.mems .")
            enter += f"echo $$ >'{cgroup}/cgroup.procs'; "
        programs = " ".join(f"'--bind-ro={file}:/opt/{name}/skiff'" for name, file in self.room.programs.items())
        boot = f"""SYSTEMD_NSPAWN_API_VFS_WRITABLE=network exec systemd-nspawn --boot --directory=root --machine={self} \
            --register=no --keep-unit --capability=all --system-call-filter='@keyring bpf' --resolv-conf=off --link-journal=no \
            --network-namespace-path=/run/netns/{self} --bind="$PWD/disk/lib:/var/lib" '--bind={self.room.usb}:/mnt/usb' \
            '--bind={self.room.directory}/opt:/opt' {programs} </dev/null >'{self.room.results}/{self}.console' 2>&1"""
        self.process = process = subprocess.Popen(["bash", "-ec", enter + boot], cwd=self.directory)
        self.init = int(eventually(f"the start of {self}", lambda: host(f"pgrep -x -P {process.pid} systemd || true")))
        # Docker makes cgroups below these, which are read-only with cgroups v1.
        self.run('for cgroup in /sys/fs/cgroup/*/; do mount -o remount,bind,rw "$cgroup"; done')
        eventually(f"Docker on {self}", lambda: self.sh("systemctl start docker; echo runs"))

    def cut_power(self) -> None:
        """Kills all its processes. Unlike a real power cut, this keeps writes that were not synced."""
        if not self.process:
            return
        note(f"{self} loses its power")
        with (self.room.results / f"{self}.journal").open("a") as journal:
            print(self.run("journalctl --boot --no-hostname --unit 'skiff*'").text, file=journal)
        os.kill(self.init, signal.SIGKILL)
        self.process.wait()
        self.process = None
        self.outside(f"ip link delete {self}; ip netns delete {self}; umount root disk")
        remove_cgroups(f"{self.room.cgroup}-{self}")

    def set_link(self, works: bool) -> None:
        note(f"{self}'s link {'works again' if works else 'is cut'}")
        host(f"ip link set {self} {'master switch' if works else 'nomaster'}")

    def run(self, script: str, limit: float = PATIENCE) -> Said:
        """Runs a script as root, and kills it with SIGKILL after `limit` seconds."""
        assert self.process, f"{self} is off"
        enter = ["nsenter", "--all", "--target", str(self.init), "env", "-i", "-C", "/root", "HOME=/root", f"PATH={PATH}"]
        words = [*enter, "timeout", "--signal=KILL", str(limit), "bash", "-ec", script]
        result = commands.attempt(*words, stderr=subprocess.STDOUT)
        return Said(result.code, result.stdout.strip())

    def sh(self, script: str) -> str:
        said = self.run(script)
        assert said.code == 0, f"{self}: `{script}` ends with {said.code}: {said.text}"
        return said.text

    def attempt(self, line: str) -> Said:
        """Types a command, which may fail but must end."""
        note(f"{self}$ {line}")
        said = self.run(line)
        if said.text or said.code:
            note(f"  {said.text}" + (f" [exit code {said.code}]" if said.code else ""))
        assert said.code != -signal.SIGKILL, f"{self}: `{line}` hangs"
        assert "panicked" not in said.text, f"{self}: `{line}` panics"
        return said

    def type(self, line: str) -> str:
        said = self.attempt(line)
        assert said.code == 0, f"{self}: `{line}` fails: {said.text}"
        return said.text

    def refused(self, line: str) -> str:
        said = self.attempt(line)
        assert said.code != 0, f"{self}: `{line}` is not refused: {said.text}"
        return said.text
