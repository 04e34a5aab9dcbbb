"""Measures what a whole machine pays for a cluster of one node: every process except the workloads.

This program starts all parts of the cluster, including Docker and containerd. So the processes to count are exactly its
descendants. They include the shims and the sandboxes.
"""

import contextlib
import ctypes
import os
import re
import shutil
import time
from pathlib import Path

from cluster import WORKLOAD_COMMAND, process_cpu_seconds

# See prctl(2).
PR_SET_CHILD_SUBREAPER = 36
# These programs only give the kubelet its namespaces, so a real machine would not have them.
HARNESS = ["unshare", "bash"]


def keep_descendants() -> None:
    """A shim detaches from its parent. After this call it becomes our child, and not a child of process 1."""
    if ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise RuntimeError("the kernel refuses to make this process a subreaper")


def use_copies_of_docker(directory: Path) -> None:
    """Puts copies of Docker's programs first in PATH. The machine's own Docker would share the pages of the originals,
    and its share would be missing from the figures."""
    directory.mkdir(exist_ok=True)
    for program in "dockerd", "containerd", "containerd-shim-runc-v2":
        shutil.copy(shutil.which(program) or program, directory)
    os.environ["PATH"] = f"{directory}:{os.environ['PATH']}"


def status_fields(pid: int) -> list[str]:
    """Returns the fields of /proc/PID/stat after the program's name. Index 0 is field 3 of proc_pid_stat(5)."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def overhead_processes() -> dict[int, str]:
    """Returns the name of each living descendant of this process that is not a workload, by process ID."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = int(status_fields(int(entry.name))[1])
            children.setdefault(parent, []).append(int(entry.name))

    processes = {}
    unvisited = list(children.get(os.getpid(), []))
    while unvisited:
        pid = unvisited.pop()
        unvisited += children.get(pid, [])
        with contextlib.suppress(OSError):
            # A process that has exited has an empty command line.
            command = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
            if command and command != WORKLOAD_COMMAND and command[0] not in HARNESS:
                processes[pid] = Path(command[0]).name
    return processes


def memory_mib_by_program() -> dict[str, float]:
    """Adds up the proportional set sizes (PSS), which divide each shared page among its processes."""
    mebibytes: dict[str, float] = {}
    for pid, program in overhead_processes().items():
        with contextlib.suppress(OSError, IndexError):
            summary = Path(f"/proc/{pid}/smaps_rollup").read_text()
            kibibytes = int(re.findall(r"(?m)^Pss:\s+(\d+)", summary)[0])
            mebibytes[program] = mebibytes.get(program, 0) + kibibytes / 1024
    return mebibytes


def cpu_seconds() -> float:
    """Adds up the CPU time of the processes, and of their children that have ended, such as runs of `nft`."""
    seconds = 0.0
    for pid in overhead_processes():
        with contextlib.suppress(OSError):
            fields = status_fields(pid)
            ticks_of_children = int(fields[13]) + int(fields[14])
            seconds += process_cpu_seconds(pid) + ticks_of_children / os.sysconf("SC_CLK_TCK")
    return seconds


def idle_cpu_percent(seconds: float) -> float:
    """Watches the processes for some time, and returns their share of one core."""
    before = cpu_seconds()
    time.sleep(seconds)
    return (cpu_seconds() - before) / seconds * 100
