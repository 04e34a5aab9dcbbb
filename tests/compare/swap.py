"""Kubernetes' own scheduler, controller manager, kubeadm, kubelet and kube-proxy as parts of a Skiff lab.

This network namespace is the kubelet's machine; a veth pair connects it to the lab's switch.
"""

import json
import shlex
import time
from collections.abc import Callable

import yaml

from harness import commands
from harness.waiting import NotYet, TimedOut, eventually

from .answers import Difference
from .control_planes import until
from .real_nodes import IMAGE, PROXY_FLAGS, SkiffInLab, WithKubelet
from .session import Session
from .values import HERE

PROGRAMS = ["kube-scheduler", "kube-controller-manager"]
# Seconds for each expectation; the slowest waits for the expiry of a Lease and a rollout.
PATIENCE = 120


class MixedCluster(WithKubelet, SkiffInLab):
    """Skiff's lab, and the programs of Kubernetes that take part in it."""

    node_address = "172.29.3.1"
    session: Session

    def restart(self, without: str) -> None:
        self.lab.up("--nodes=1", "--without", without)

    def tool(self, line: str, stdin: str = "") -> str:
        """Runs kubectl or kubeadm as the administrator."""
        program, *words = shlex.split(line)
        return commands.run("timeout", "60", program, f"--kubeconfig={self.lab.kubeconfig}", *words, given=stdin)

    def start_as_itself(self, program: str, *flags: str) -> None:
        """Starts a program with the permissions of its own user."""
        config = yaml.safe_load(self.lab.kubeconfig.read_text())
        config["users"][0]["user"]["as"] = f"system:{program}"
        (self.data / program).write_text(json.dumps(config))
        self.spawn(program, f"--kubeconfig={self.data / program}", *flags)

    def end(self, program: str) -> None:
        process = self.processes.pop(program)
        process.kill()
        process.wait()

    def expect(self, name: str, line: str, wanted: str, stdin: str = "") -> None:
        """Records whether the command comes to print `wanted`."""

        def prints_wanted() -> bool:
            self.check_alive()
            printed = self.tool(line, stdin)
            if wanted not in printed:
                raise NotYet(printed)
            return True

        found = []
        try:
            eventually(name, prints_wanted, seconds=PATIENCE, pause=1, tolerates=(commands.CommandFailed,))
        except TimedOut as timeout:
            found.append(Difference("object", line, wanted, str(timeout)))
        self.session.record("swap", "swap", name, found)

    def expect_holders(self, name: str, wanted: str) -> None:
        for program in PROGRAMS:
            line = f"kubectl -n kube-system get lease {program} -o jsonpath={{.spec.holderIdentity}}/{{.spec.leaseDurationSeconds}}"
            self.expect(f"{program} {name}", line, wanted)

    def expect_replicas(self, name: str, replicas: int) -> None:
        self.tool(f"kubectl scale deployment/web --replicas={replicas}")
        self.expect(name, "kubectl get deployment/web", f"{replicas}/{replicas}")


def start_programs(cluster: MixedCluster, *manager_flags: str) -> None:
    cluster.start_as_itself("kube-scheduler", "--secure-port=0")
    cluster.start_as_itself("kube-controller-manager", "--secure-port=0", "--use-service-account-credentials",
                            f"--flex-volume-plugin-dir={cluster.data}/flex", *manager_flags)


def control_plane(cluster: MixedCluster) -> None:
    start_programs(cluster)
    for program in PROGRAMS:
        log = cluster.logs / f"{program}.log"
        until(f"the election of {program}", lambda log=log: "attempting to acquire" in log.read_text())
    time.sleep(20)  # Longer than an ordinary Lease lasts without renewal.
    cluster.expect_holders("waits", "skiff/")

    cluster.restart("scheduler,controllers")
    cluster.expect_holders("takes over", "/15")
    cluster.tool(f"kubectl apply -f {HERE}/swap.yaml -l part=control-plane")
    cluster.expect_replicas("a Deployment runs", 1)
    cluster.expect("a StatefulSet gets a volume from Skiff", "kubectl get statefulset/db", "1/1")
    cluster.expect("it has one revision", "kubectl get controllerrevisions -o 'go-template={{len .items}}'", "1")
    cluster.tool("kubectl delete statefulset/db pvc/data-db-0 --wait=false")
    cluster.expect("the volume is reclaimed", "kubectl get pv -o jsonpath={.items}", "[]")

    for program in PROGRAMS:
        cluster.end(program)
    cluster.restart("replicaset")
    cluster.expect_holders("is replaced after its end", "skiff/")
    start_programs(cluster, "--controllers=replicaset-controller", "--leader-elect=false")
    cluster.expect_replicas("one controller of upstream works with Skiff's", 2)
    for program in PROGRAMS:
        cluster.end(program)
    cluster.restart("none")


def join(cluster: MixedCluster) -> None:
    plan = json.loads((cluster.lab.directory / "lab.json").read_text())
    for line in (f"link add eth0 type veth peer name real netns {plan['switch']}",
                 f"-n {plan['switch']} link set real master skiffbr0 up",
                 f"address add {cluster.node_address}/16 dev eth0", "link set eth0 up",
                 "route add 10.244.0.0/24 via 172.29.1.1"):
        commands.run("ip", *line.split())
    (cluster.data / "join").write_text(cluster.tool("kubeadm token create --print-join-command"))
    cluster.start_kubelet("10.244.1.0/24", masquerades=True)
    cluster.expect("kubeadm joins", "kubectl get node real", " Ready")
    cluster.start_as_itself("kube-proxy", *PROXY_FLAGS)


def node(cluster: MixedCluster) -> None:
    join(cluster)
    cluster.tool(f"kubectl apply -f {HERE}/swap.yaml -l part=node")
    cluster.expect("logs", "kubectl logs real", "started")
    cluster.expect("exec", "kubectl exec real -- echo hi", "hi")
    cluster.expect("exec with input", "kubectl exec -i real -- wc -c", "300000", "x" * 300_000)
    cluster.expect("attach", "kubectl attach -i real -c reader", "got line", "line\n")
    cluster.expect("cp", f"kubectl cp {HERE}/swap.yaml real:/tmp/copy", "")
    for target in ("pods/real:8080", "services/real"):
        cluster.expect(f"{target}/proxy", f"kubectl get --raw /api/v1/namespaces/default/{target}/proxy/copy", IMAGE)
    cluster.expect("cluster DNS", "kubectl exec real -- nslookup kubernetes.default.svc.cluster.local", "10.96.0.1\n")
    for client, server in (("real", "own"), ("own", "real")):
        cluster.expect(f"Service of {server}", f"kubectl exec {client} -- timeout 5 wget -qO- http://{server}", server)


SCRIPTS: dict[str, Callable[[MixedCluster], None]] = {"control-plane": control_plane, "node": node}


def run(session: Session) -> None:
    cluster = session.skiff.plane
    cluster.session = session
    for name in filter(session.wants, SCRIPTS):
        SCRIPTS[name](cluster)
