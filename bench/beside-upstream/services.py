"""Requests to Services from the network namespace of a cluster's only node."""

import ctypes
import http.client
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from compare.control_planes import ControlPlane, Upstream, until
from compare.real_nodes import PROXY_FLAGS, SkiffInLab
from harness.commands import run
from harness.namespaces import PRIVATE_ADDRESS


def prepare_node(plane: ControlPlane) -> Path:
    """Starts kube-proxy beside a kubelet. Returns the node's network namespace."""
    if isinstance(plane, Upstream):
        # This namespace has no default route, and a packet needs a route before kube-proxy's rules see it.
        run("ip", "route", "replace", "10.96.0.0/12", "dev", "lo", "src", PRIVATE_ADDRESS)
        plane.spawn("kube-proxy", f"--kubeconfig={plane.pki}/admin.conf", *PROXY_FLAGS)
        return Path("/proc/self/ns/net")
    assert isinstance(plane, SkiffInLab)
    return Path(f"/proc/{plane.lab.machine('node-1')['pid']}/ns/net")


def await_answer(node: Path, address: str, path: str, wanted: bytes) -> None:
    def answers() -> bool:
        # A short time-out, because TCP repeats a lost packet only after a second.
        with closing(http.client.HTTPConnection(address, timeout=0.03)) as connection:
            connection.connect()
            connection.sock.settimeout(1)
            connection.request("GET", path)
            return connection.getresponse().read().strip() == wanted

    # A thread has its own network namespace, so the API's client stays where it is.
    with node.open() as namespace, ThreadPoolExecutor(1) as thread:
        if thread.submit(ctypes.CDLL(None).setns, namespace.fileno(), 0).result():
            raise RuntimeError(f"cannot enter {node}")
        until(f"an answer from {address}", lambda: thread.submit(answers).result(), 0.01)
