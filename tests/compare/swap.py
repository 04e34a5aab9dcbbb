"""Kubernetes' own scheduler, controller manager, kubeadm, kubelet and kube-proxy as parts of a Skiff lab.

This network namespace is the kubelet's machine; a veth pair connects it to the lab's switch.
"""

import json
import shlex
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import yaml
from answers import Difference
from client import Client
from control_planes import SKIFF, output, until
from real_nodes import IMAGE, PROXY_FLAGS, SkiffLab, WithKubelet
from session import Session
from values import HERE

PROGRAMS = ["kube-scheduler", "kube-controller-manager"]
# Seconds for each expectation; the slowest waits for the expiry of a Lease and a rollout.
PATIENCE = 120


class Lab(WithKubelet, SkiffLab):
    node_address = "172.29.3.1"
    session: Session

    def restart(self, without: str) -> None:
        output(SKIFF, "lab", "up", "--nodes", "1", "--dir", self.data / "lab", "--without", without)

    def tool(self, line: str, stdin: str = "") -> str:
        """Runs kubectl or kubeadm as the administrator."""
        program, *words = shlex.split(line)
        return output("timeout", "60", program, f"--kubeconfig={self.data}/lab/admin.kubeconfig", *words, stdin=stdin)

    def start_as_itself(self, program: str, *flags: str) -> None:
        """Starts a program with the permissions of its own user."""
        config = yaml.safe_load((self.data / "lab/admin.kubeconfig").read_text())
        config["users"][0]["user"]["as"] = f"system:{program}"
        (self.data / program).write_text(json.dumps(config))
        self.spawn(program, f"--kubeconfig={self.data / program}", *flags)

    def end(self, program: str) -> None:
        process = self.processes.pop(program)
        process.kill()
        process.wait()

    def expect(self, name: str, line: str, wanted: str, stdin: str = "") -> None:
        """Records whether the command comes to print `wanted`."""
        deadline = time.monotonic() + PATIENCE
        while True:
            self.check_alive()
            try:
                found = self.tool(line, stdin)
                is_met = wanted in found
            except RuntimeError as error:
                found, is_met = str(error), False
            if is_met or time.monotonic() > deadline:
                break
            time.sleep(1)
        self.session.record("swap", "swap", name, [] if is_met else [Difference("object", line, wanted, found)])

    def expect_holders(self, name: str, wanted: str) -> None:
        for program in PROGRAMS:
            line = f"kubectl -n kube-system get lease {program} -o jsonpath={{.spec.holderIdentity}}/{{.spec.leaseDurationSeconds}}"
            self.expect(f"{program} {name}", line, wanted)

    def expect_replicas(self, name: str, replicas: int) -> None:
        self.tool(f"kubectl scale deployment/web --replicas={replicas}")
        self.expect(name, "kubectl get deployment/web", f"{replicas}/{replicas}")


def start_programs(lab: Lab, *manager_flags: str) -> None:
    lab.start_as_itself("kube-scheduler", "--secure-port=0")
    lab.start_as_itself("kube-controller-manager", "--secure-port=0", "--use-service-account-credentials",
                        f"--flex-volume-plugin-dir={lab.data}/flex", *manager_flags)


def control_plane(lab: Lab) -> None:
    start_programs(lab)
    for program in PROGRAMS:
        log = lab.logs / f"{program}.log"
        until(f"the election of {program}", lambda log=log: "attempting to acquire" in log.read_text())
    time.sleep(20)  # Longer than an ordinary Lease lasts without renewal.
    lab.expect_holders("waits", "skiff/")

    lab.restart("scheduler,controllers")
    lab.expect_holders("takes over", "/15")
    lab.tool(f"kubectl apply -f {HERE}/swap.yaml -l part=control-plane")
    lab.expect_replicas("a Deployment runs", 1)
    lab.expect("a StatefulSet gets a volume from Skiff", "kubectl get statefulset/db", "1/1")
    lab.expect("it has one revision", "kubectl get controllerrevisions -o 'go-template={{len .items}}'", "1")
    lab.tool("kubectl delete statefulset/db pvc/data-db-0 --wait=false")
    lab.expect("the volume is reclaimed", "kubectl get pv -o jsonpath={.items}", "[]")

    for program in PROGRAMS:
        lab.end(program)
    lab.restart("replicaset")
    lab.expect_holders("is replaced after its end", "skiff/")
    start_programs(lab, "--controllers=replicaset-controller", "--leader-elect=false")
    lab.expect_replicas("one controller of upstream works with Skiff's", 2)
    for program in PROGRAMS:
        lab.end(program)
    lab.restart("none")


def join(lab: Lab) -> None:
    plan = json.loads((lab.data / "lab/lab.json").read_text())
    for line in (f"link add eth0 type veth peer name real netns {plan['switch']}",
                 f"-n {plan['switch']} link set real master skiffbr0 up",
                 f"address add {lab.node_address}/16 dev eth0", "link set eth0 up",
                 "route add 10.244.0.0/24 via 172.29.1.1"):
        output("ip", *line.split())
    (lab.data / "join").write_text(lab.tool("kubeadm token create --print-join-command"))
    lab.start_kubelet("10.244.1.0/24", masquerades=True)
    lab.expect("kubeadm joins", "kubectl get node real", " Ready")
    lab.start_as_itself("kube-proxy", *PROXY_FLAGS)


def node(lab: Lab) -> None:
    join(lab)
    lab.tool(f"kubectl apply -f {HERE}/swap.yaml -l part=node")
    lab.expect("logs", "kubectl logs real", "started")
    lab.expect("exec", "kubectl exec real -- echo hi", "hi")
    lab.expect("exec with input", "kubectl exec -i real -- wc -c", "300000", "x" * 300_000)
    lab.expect("attach", "kubectl attach -i real -c reader", "got line", "line\n")
    lab.expect("cp", f"kubectl cp {HERE}/swap.yaml real:/tmp/copy", "")
    for target in ("pods/real:8080", "services/real"):
        lab.expect(f"{target}/proxy", f"kubectl get --raw /api/v1/namespaces/default/{target}/proxy/copy", IMAGE)
    lab.expect("cluster DNS", "kubectl exec real -- nslookup kubernetes.default.svc.cluster.local", "10.96.0.1\n")
    for client, server in (("real", "own"), ("own", "real")):
        lab.expect(f"Service of {server}", f"kubectl exec {client} -- timeout 5 wget -qO- http://{server}", server)


SCRIPTS: dict[str, Callable[[Lab], None]] = {"control-plane": control_plane, "node": node}


def run(results: Path, only: str) -> None:
    (results / "swap").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="skiff-compare-") as data:
        lab = Lab(Path(data), results / "swap")
        try:
            lab.start_api()
            client = Client(lab)
            lab.session = Session(client, client, results, only)
            for name in filter(lab.session.wants, SCRIPTS):
                SCRIPTS[name](lab)
        finally:
            lab.stop()
