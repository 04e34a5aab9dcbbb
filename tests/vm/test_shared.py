"""The class `shared` on several machines: the kernel's NFS server, and a NAS."""

import json
from typing import Any

import pytest

from .guest import Guest
from .host import eventually

# The image has no flock, so pods run their node's.
LIBRARIES = "/host/lib/x86_64-linux-gnu"
FLOCK = f"{LIBRARIES}/ld-linux-x86-64.so.2 --library-path {LIBRARIES} /host/bin/flock"
# Each line begins with its number, which is right only if the lock holds during the pause.
# A line that the server has accepted goes to the pod's log as well.
WRITER = f"""while [ ! -e /data/stop ]; do
    {FLOCK} /data/lock sh -ec 'touch /data/lines; line="$(wc -l </data/lines) $(hostname)"; sleep 1
        echo $line | cat >>/data/lines; sync /data/lines; echo $line' || echo failed
    sleep 4
done; echo stopped; exec sleep 9999"""
# An NFS client sends its cached writes whenever a process closes the file, even a child that has only inherited it. So one
# awk writes all lines. The server gets each line of `closed` at once, but the lines of `open` stay in the client's cache.
CACHING_WRITER = """while sleep 0.1; do echo; done | awk '{
    print NR >>"/data/closed"; close("/data/closed")
    print NR >"/data/open"; fflush("/data/open")
    print NR; fflush()
}'"""


def create(cluster: Any, kind: str, name: str, version: str = "v1", **fields: object) -> None:
    cluster.kubectl("apply -f -", given=json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}))


def claim(cluster: Any, name: str, **parameters: str) -> None:
    """Creates a claim: without a class, or with one that has these parameters."""
    spec: dict[str, object] = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "32Mi"}}}
    if parameters:
        fields = {"provisioner": "skiff.dev/shared", "parameters": parameters, "volumeBindingMode": "WaitForFirstConsumer"}
        create(cluster, "StorageClass", name, "storage.k8s.io/v1", **fields)
        spec["storageClassName"] = name
    create(cluster, "PersistentVolumeClaim", name, spec=spec)


def start(cluster: Any, node: Any, claims: list[str], script: str = "exec sleep 9999") -> None:
    """Runs a pod with its node's name, and each claim at /NAME."""
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in [*claims, "host"]]
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in claims]
    image = {"image": "skiff-example/busybox:latest", "imagePullPolicy": "Never"}
    spec = {
        "nodeName": node.name,
        "terminationGracePeriodSeconds": 1,
        "tolerations": [{"operator": "Exists"}],
        "containers": [{"name": "c", "command": ["sh", "-c", script], "volumeMounts": mounts, **image}],
        "volumes": [*volumes, {"name": "host", "hostPath": {"path": "/usr"}}],
    }
    create(cluster, "Pod", node.name, spec=spec)
    eventually(f"the pod on {node.name}", lambda: cluster.field(f"pod {node.name}", ".status.phase") == "Running")


def sh(cluster: Any, node: Any, script: str) -> str:
    return str(cluster.kubectl(f"exec {node.name} -- sh -ec '{script}'"))


@pytest.fixture
def third(cluster: Any) -> Any:
    guest = Guest("solo", cluster.master.network, mebibytes=3072)
    cluster.guests.append(guest)
    guest.start_bare()
    guest.receive_package()
    guest.sh(f"./provision agent {cluster.join_flags()}")
    return guest


def test_shared_writers_lose_no_line(cluster: Any, third: Any) -> None:
    home, *others = nodes = [*cluster.nodes, third]
    home.sh("systemctl stop nfs-server; systemctl enable nfs-server")
    claim(cluster, "data")
    claim(cluster, "limited", enforceSize="true")
    for node in nodes:
        start(cluster, node, ["data", "limited"], WRITER)
    volume = cluster.field("pvc data", ".spec.volumeName")
    directory = f"/var/lib/skiff/volumes/{volume}"

    def lines() -> list[str]:
        return str(home.sh(f"cat {directory}/lines || true")).splitlines()

    def wait_for_all() -> None:
        known = len(lines())
        eventually("lines of all", lambda: {line.split()[-1] for line in lines()[known:]} == {node.name for node in nodes})

    sh(cluster, third, "echo kept >/limited/file")
    wait_for_all()
    home.sh("systemctl restart 'skiff*.service'")
    wait_for_all()
    accepted = cluster.kubectl(f"logs {home.name}").splitlines()
    home.reboot()
    wait_for_all()
    assert sh(cluster, others[0], "touch /data/stop; cat /limited/file") == "kept"
    eventually("the writers to stop", lambda: all(cluster.kubectl(f"logs {node.name}").endswith("stopped") for node in nodes))
    accepted += [line for node in nodes for line in cluster.kubectl(f"logs {node.name}").splitlines()[:-1]]
    written = lines()
    assert [int(line.split()[0]) for line in written] == list(range(len(written)))
    assert set(accepted) <= set(written)

    cluster.kubectl(f"delete pod {third.name}")
    eventually("the export to end", lambda: third.address not in home.sh("exportfs -s"))
    cluster.kubectl("delete pod/node-1 pod/node-2 pvc/data pvc/limited")
    eventually("only the diary's volume", lambda: len(cluster.get("pv")) == 1)
    eventually("no exports", lambda: home.sh(f"test ! -e {directory}; exportfs -s; ls /etc/exports.d") == "")


def test_shared_export_is_for_the_nodes_of_its_pods(cluster: Any) -> None:
    home, other = cluster.nodes
    own = home.sh("systemctl start nfs-server; exportfs 192.168.56.1:/srv; exportfs -s")
    claim(cluster, "data")
    start(cluster, home, ["data"])
    assert other.address not in home.sh("exportfs -s")
    start(cluster, other, ["data"])
    sh(cluster, home, "mkdir /data/a /data/b; exec 3>/data/a/file; mv /data/a/file /data/b; echo kept >&3")
    assert sh(cluster, other, "cat /data/b/file") == "kept"

    # Behind the tunnel, the pod's packets get the address of its node.
    cluster.kubectl("label nodes --all skiff.dev/tunnel=true")
    eventually("the tunnel", lambda: "onlink" in other.sh("ip route"))
    other.sh("nft delete table ip skiff-shared")
    eventually("the guard to return", lambda: "skiff-shared" in other.sh("nft list tables"))
    ports = f"for port in 22 2049; do if nc -w 10 {home.address} $port -e true 2>/dev/null; then echo $port; fi; done"
    assert [sh(cluster, node, ports) for node in cluster.nodes] == ["22", "22"]

    home.network.assign(home.name, "192.168.56.121")
    home.sh("networkctl reconfigure eth1")
    eventually("the new address", lambda: home.address in other.sh("nft list table ip skiff-shared"))
    sh(cluster, other, "(echo moved >/data/new) >/dev/null 2>&1 &")
    eventually("the mount to follow", lambda: home.sh("cat /var/lib/skiff/volumes/*/new") == "moved")

    home.sh("systemctl stop 'skiff*.service'; skiff down")
    assert home.sh("exportfs -s; ls /etc/exports.d; nft list tables | grep skiff || true") == own


def test_shared_export_is_closed_to_inline_volumes(cluster: Any) -> None:
    home, other = cluster.nodes
    home.sh("mkdir -p /srv/own; echo own >/srv/own/file; ln -sfn /var/lib/skiff/volumes /srv/own/link")
    home.sh(f"systemctl start nfs-server; exportfs -o ro,no_subtree_check {other.address}:/srv/own")
    claim(cluster, "data")
    for node in cluster.nodes:
        start(cluster, node, ["data"])
    cluster.kubectl("label namespace default pod-security.kubernetes.io/enforce=baseline")
    refused = {"root": (other, home.address, "/"), "loopback": (home, "localhost", "/"), "link": (other, home.address, "/srv/own/link")}
    image = {"image": "skiff-example/busybox:latest", "imagePullPolicy": "Never"}
    container = {"name": "c", "command": ["cat", "/v/file"], "volumeMounts": [{"name": "v", "mountPath": "/v"}], **image}
    for name, (node, server, path) in {**refused, "own": (other, home.address, "/srv/own")}.items():
        volumes = [{"name": "v", "nfs": {"server": server, "path": path}}]
        create(cluster, "Pod", name, spec={"nodeName": node.name, "restartPolicy": "Never", "containers": [container], "volumes": volumes})

    def all_are_refused() -> bool:
        messages = cluster.field("events", ".items[*].message")
        return all(f"{server}:{path} may lead to the shared volumes" in messages for _, server, path in refused.values())

    eventually("the user's own export", lambda: cluster.field("pod own", ".status.phase") == "Succeeded")
    eventually("the refusals", all_are_refused)
    assert {cluster.field(f"pod {name}", ".status.phase") for name in refused} == {"Pending"}


def test_shared_backup_has_the_writes_that_a_client_has_cached(cluster: Any) -> None:
    home, other = cluster.nodes
    claim(cluster, "data")
    start(cluster, home, ["data"])
    start(cluster, other, ["data"], CACHING_WRITER)
    assert sh(cluster, other, "grep -w /data /proc/mounts").split()[2].startswith("nfs")
    # Under emulation, Docker alone may need longer than the default limit.
    cluster.kubectl("annotate pvc --all skiff.dev/pause-limit=2m")
    volume = cluster.field("pvc data", ".spec.volumeName")

    def count_saved_lines(file: str) -> int:
        lines = cluster.master.sh(f"tar -xOf skiff.backup volumes/{volume}.tar.gz | tar -xzO ./{file}").splitlines()
        assert lines == [str(number) for number in range(1, len(lines) + 1)]
        return len(lines)

    for _ in range(3):
        written = int(eventually("a line", lambda: cluster.kubectl(f"logs {other.name} --tail=1")))
        assert f"default/{other.name}" in cluster.master.sh("skiff backup skiff.backup | grep paused")
        open_lines = count_saved_lines("open")
        assert open_lines >= written
        assert count_saved_lines("closed") - open_lines in (0, 1)

    eventually("further lines", lambda: int(cluster.kubectl(f"logs {other.name} --tail=1")) > open_lines + 1)
    assert cluster.field(f"pod {other.name}", ".status.containerStatuses[0].restartCount") == "0"


def test_shared_class_on_a_nas(cluster: Any) -> None:
    nas = cluster.master
    nas.sh("mkdir -p /srv/nas/photos; systemctl start nfs-server; exportfs -o rw,no_root_squash 192.168.56.0/24:/srv/nas")
    claim(cluster, "data", server=nas.address, path="/srv/nas")
    for node in cluster.nodes:
        start(cluster, node, ["data"])
        sh(cluster, node, "hostname >>/data/file")
    assert nas.sh("cat /srv/nas/pvc-*/file").split() == ["node-1", "node-2"]
    cluster.kubectl("delete pod/node-1 pod/node-2 pvc/data")
    eventually("the directory to go", lambda: nas.sh("ls /srv/nas") == "photos")
    eventually("no mounts", lambda: not any(nas.address in node.sh("cat /proc/mounts") for node in cluster.nodes))
