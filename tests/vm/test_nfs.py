"""NFS volumes, with the master as the server."""

import json

from .cluster import Cluster
from .host import eventually


def start(cluster: Cluster, name: str, script: str, source: dict[str, object], sub_path: str = "") -> None:
    image = {"image": "skiff-example/busybox:latest", "imagePullPolicy": "Never"}
    mounts = [{"name": "v", "mountPath": "/v", "subPath": sub_path}]
    container = {"name": name, "command": ["sh", "-c", f"{script}; exec sleep 9999"], "volumeMounts": mounts, **image}
    volumes = [{"name": "v", **source}]
    spec = {"nodeName": "node-2", "terminationGracePeriodSeconds": 1, "containers": [container], "volumes": volumes}
    apply(cluster, "Pod", name, spec)


def apply(cluster: Cluster, kind: str, name: str, spec: object) -> None:
    cluster.kubectl("apply -f -", given=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))


def test_nfs_through_a_reboot_and_a_silent_server(cluster: Cluster) -> None:
    server, node = cluster.master, cluster.nodes[1]
    server.sh("mkdir -p /srv/nas; systemctl start nfs-server; exportfs -o rw,no_root_squash,fsid=7 '*:/srv/nas'")
    export = {"server": server.address, "path": "/srv/nas"}
    common, size = {"accessModes": ["ReadWriteMany"], "storageClassName": "nas"}, {"storage": "1Gi"}
    apply(cluster, "PersistentVolume", "nas", {**common, "capacity": size, "nfs": export, "mountOptions": ["noatime"]})
    apply(cluster, "PersistentVolumeClaim", "nas", {**common, "resources": {"requests": size}})
    script = "echo started >>/v/log; while sleep 1; do date >>/v/busy; done"
    start(cluster, "writer", script, {"persistentVolumeClaim": {"claimName": "nas"}}, sub_path="part")
    start(cluster, "reader", "touch /v/refused", {"nfs": {**export, "readOnly": True}})
    start(cluster, "wrong", "true", {"nfs": {**export, "path": "/absent"}})
    eventually("the line", lambda: "started" in cluster.kubectl("exec reader -- cat /v/part/log"))
    eventually("the way out", lambda: "this node's address" in cluster.field("events", ".items[*].message"))
    assert "noatime" in node.sh("grep kubernetes.io~nfs/nas /proc/mounts")

    node.reboot()
    eventually("the second line", lambda: server.sh("cat /srv/nas/part/log").split() == ["started"] * 2)
    eventually("the reader", lambda: "started" in cluster.kubectl("exec reader -- cat /v/part/log"))

    server.sh("nft 'add table inet nas; add chain inet nas i { type filter hook input priority 0; tcp dport 2049 drop; }'")
    node.sh("systemctl restart skiff-agent")
    cluster.run_pod("other", node, "true")
    eventually("another pod", lambda: cluster.field("pod other", ".status.phase") == "Succeeded")
    cluster.kubectl("delete pod reader wrong")
    node.sh("systemctl stop skiff-agent; skiff down")
    assert "/srv/nas" not in node.sh("cat /proc/mounts")
    assert server.sh("ls /srv/nas; cat /srv/nas/part/log").split() == ["part", "started", "started"]
