"""Clusters with one node that runs pods: a Skiff lab on Docker, and a kubelet on a containerd of its own."""

import hashlib
import io
import json
import os
import tarfile
from functools import partial
from pathlib import Path

from harness import commands
from harness.lab import Lab
from harness.namespaces import PRIVATE_ADDRESS

from .client import Client
from .control_planes import ControlPlane, Skiff, Upstream, until
from .values import pick

IMAGE = "skiff-example/busybox:latest"
CNI = os.environ.get("CNI_BIN", "/usr/lib/cni")
PROGRAMS = ["kubelet", "containerd", "ctr", "runc", "docker", f"{CNI}/ptp"]
CGROUPS = Path("/sys/fs/cgroup")
# The zeros keep kube-proxy from changing the machine's kernel settings.
PROXY_FLAGS = ["--proxy-mode=nftables", "--hostname-override=real", "--oom-score-adj=0", "--conntrack-max-per-core=0",
               "--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0"]


class SkiffInLab(Skiff):
    """A master and a node, as two processes in a lab."""

    def __init__(self, data: Path, logs: Path) -> None:
        super().__init__(data, logs)
        self.lab = Lab(data, logs / "lab")

    def start_api(self, *flags: str) -> None:
        self.lab.up("--nodes=1", *flags)
        self.read_kubeconfig(self.lab.kubeconfig)

    def stop(self) -> None:
        super().stop()
        self.lab.close()


class WithKubelet(ControlPlane):
    node_address = PRIVATE_ADDRESS

    def start_kubelet(self, pod_cidr: str, *flags: str, masquerades: bool = False) -> None:
        for cgroup in self.cgroups():
            cgroup.mkdir()
        write_images(self.data / "images.tar")
        self.write_settings(pod_cidr, masquerades)
        self.spawn("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
                   Path(__file__).resolve().with_name("kubelet.sh"), self.data, f"--node-ip={self.node_address}", *flags)

    def stop(self) -> None:
        def remove(path: str) -> bool:
            os.rmdir(path)
            return True

        super().stop()
        for cgroup in self.cgroups():
            for path, _, _ in os.walk(cgroup, topdown=False):
                until(f"the end of the processes in {path}", partial(remove, path))

    def cgroups(self) -> set[Path]:
        """Returns the kubelet's own root in each hierarchy."""
        tops = list(CGROUPS.glob("cgroup.procs")) or CGROUPS.glob("*/cgroup.procs")
        return {top.parent.resolve() / self.data.name for top in tops}

    def write_settings(self, pod_cidr: str, masquerades: bool) -> None:
        data = self.data
        (data / "containerd.toml").write_text(f"""
            version = 2
            root = "{data}/containerd"
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "docker.io/library/sandbox:1"
            restrict_oom_score_adj = true
            cni = {{ bin_dir = "{CNI}", conf_dir = "{data}/cni" }}
        """)
        addresses = {"type": "host-local", "subnet": pod_cidr, "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipMasq": masquerades, "ipam": addresses}]}
        (data / "cni").mkdir()
        (data / "cni/pods.conflist").write_text(json.dumps(network))
        (data / "kubelet.json").write_text(json.dumps({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "address": self.node_address,
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock", "cgroupRoot": f"/{data.name}",
            "protectKernelDefaults": True, "makeIPTablesUtilChains": False, "oomScoreAdj": 0, "failSwapOn": False,
            "failCgroupV1": False, "volumePluginDir": f"{data}/flex", "resolvConf": "",
            "imageGCHighThresholdPercent": 100, "evictionHard": {"memory.available": "100Mi"},
            "kubeAPIQPS": 5000, "kubeAPIBurst": 10000, "cgroupDriver": "cgroupfs",
        }))


class UpstreamWithKubelet(WithKubelet, Upstream):
    def start_controllers(self) -> None:
        super().start_controllers()
        self.start_kubelet("10.244.0.0/24", *self.gates, f"--client-ca-file={self.pki}/ca.crt",
                           "--cluster-dns=10.96.0.10", "--cluster-domain=cluster.local")


def await_kubelet(upstream: Client) -> None:
    until("the kubelet", lambda: pick(upstream.get("/api/v1/nodes/real"), "status.conditions.Ready.status") == "True", 1)


def write_images(path: Path) -> None:
    """Archives the image from Docker, and the same layers once more as a sandbox that sleeps."""
    commands.run("docker", "save", "-o", path, IMAGE)
    with tarfile.open(path) as archive:
        saved = {entry.name: file.read() for entry in archive if (file := archive.extractfile(entry))}
    image = json.loads(saved["manifest.json"])[0]
    files = {name: saved[name] for name in [image["Config"], *image["Layers"]]}
    sleeping = {"config": {"Entrypoint": ["sleep", "99999999"], "Env": ["PATH=/bin:/usr/bin"]}}
    config = json.dumps(json.loads(files[image["Config"]]) | sleeping).encode()
    sandbox = image | {"Config": hashlib.sha256(config).hexdigest() + ".json", "RepoTags": ["sandbox:1"]}
    files |= {sandbox["Config"]: config, "manifest.json": json.dumps([image, sandbox]).encode()}
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
