"""Moves this process into namespaces of its own, for good. Whatever needs the machine's network must happen before."""

import ctypes
import os
import signal
from pathlib import Path
from typing import NoReturn

from .commands import run

# API servers and nodes want an address outside 127.0.0.0/8. scripts/with-upstream gives its network the same address.
PRIVATE_ADDRESS = "10.200.0.1"
# See prctl(2).
PR_SET_PDEATHSIG = 1


def enter_empty_network() -> None:
    """Enters a network namespace without any address or route. A user other than root becomes its root."""
    user, group = os.geteuid(), os.getegid()
    if user != 0:
        os.unshare(os.CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    os.unshare(os.CLONE_NEWNET)


def enter_private_network() -> None:
    """Enters a network namespace that has only a loopback, with `PRIVATE_ADDRESS`."""
    enter_empty_network()
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", f"{PRIVATE_ADDRESS}/32", "dev", "lo")
    os.environ["PRIVATE_ADDRESS"] = PRIVATE_ADDRESS


def has_private_network() -> bool:
    return os.environ.get("PRIVATE_ADDRESS") == PRIVATE_ADDRESS


def enter_process_namespace() -> None:
    """Enters new PID and mount namespaces. The caller then sees only its own processes, and they all end with it.

    A process cannot change its PID namespace, so this function returns in a grandchild. As under `unshare --fork`, the
    original process only waits for the exit code.
    """
    assert len(os.listdir("/proc/self/task")) == 1, "a fork would lose the other threads; run this suite without workers"
    os.unshare(os.CLONE_NEWNS)
    run("mount", "--make-rprivate", "/")
    os.unshare(os.CLONE_NEWPID)
    if first_process := os.fork():
        exit_with(first_process)

    # This is process 1. When it ends, the kernel kills all other processes of the namespace.
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if grandchild := os.fork():
        exit_with(grandchild)
    run("mount", "-t", "proc", "proc", "/proc")


def exit_with(child: int) -> NoReturn:
    """Exits with the child's code. Until then, it collects the processes whose parents have exited."""
    # Ctrl-C reaches the child directly, and the child needs time for its clean-up.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: os.kill(child, received))
    while True:
        process, status = os.wait()
        if process == child:
            code = os.waitstatus_to_exitcode(status)
            os._exit(code if code >= 0 else 128 - code)
