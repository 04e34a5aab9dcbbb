"""Mounts that need a whole kernel: a file system that grows in use, and those of a privileged container."""

import json

from .host import eventually
from .test_shared import create

KUBELET = "/var/lib/kubelet"
POD = "mounter"


def test_mounts_grow_and_propagate(cluster):
    node = cluster.nodes[1]
    fields = {"provisioner": "skiff.dev/local", "parameters": {"enforceSize": "true"}, "allowVolumeExpansion": True}
    create(cluster, "StorageClass", "limited", "storage.k8s.io/v1", volumeBindingMode="WaitForFirstConsumer", **fields)
    claim = {"storageClassName": "limited", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "32Mi"}}}
    create(cluster, "PersistentVolumeClaim", "data", spec=claim)
    mounts = [{"name": "data", "mountPath": "/data"}, {"name": "host", "mountPath": "/host", "mountPropagation": "Bidirectional"}]
    container = {"name": "c", "image": "skiff-example/busybox:latest", "imagePullPolicy": "Never", "command": ["sleep", "9999"]}
    container |= {"volumeMounts": mounts, "securityContext": {"privileged": True}}
    container["resources"] = {"limits": {"cpu": "900m"}, "requests": {"cpu": "1m"}}
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "host", "hostPath": {"path": KUBELET}}]
    spec = {"nodeSelector": {"kubernetes.io/hostname": node.name}, "containers": [container], "volumes": volumes}
    create(cluster, "Pod", POD, spec={**spec, "terminationGracePeriodSeconds": 1})
    eventually("the pod", lambda: cluster.field(f"pod {POD}", ".status.phase") == "Running")

    def sh(script):
        return cluster.kubectl(f"exec {POD} -- sh -ec '{script}'")

    fill = "dd if=/dev/zero of=/data/file bs=1M count=40 2>&1"
    assert "No space" in sh(f"{fill} || true")
    cluster.kubectl(f"patch pvc data -p '{json.dumps({'spec': {'resources': {'requests': {'storage': '64Mi'}}}})}'")
    eventually("the new size", lambda: cluster.field("pvc data", ".status.capacity.storage") == "64Mi")
    sh(fill)

    sh("mkdir /host/plugins/driver; mount -t tmpfs none /host/plugins/driver; echo seen >/host/plugins/driver/file")
    assert node.sh(f"cat {KUBELET}/plugins/driver/file") == "seen"
    sh("umount /host/plugins/driver; rmdir /host/plugins/driver")

    series = "".join(cluster.kubectl(f"get --raw /api/v1/nodes/{node.name}/proxy/metrics{page}") for page in ["", "/cadvisor"])
    for name in ["kubelet_volume_stats_used_bytes", "container_cpu_cfs_periods_total", "container_fs_writes_total"]:
        assert f"\n{name}{{" in series

    node.sh(f"systemctl stop skiff-agent; skiff down; test ! -e {KUBELET}; test ! -e /var/log/pods")
    assert node.sh("losetup") == ""
