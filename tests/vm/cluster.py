"""A master and two nodes, installed once as the manual says and restored from a snapshot for each test."""

import json
import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor

from harness.settings import REPOSITORY, SKIFFCTL

from .guest import Guest
from .host import WORK, eventually, run

KUBECONFIG = WORK / "kubeconfig"
SAVED = WORK / "cluster/saved"
WORKLOAD = "pods -l 'app in (diary, web)'"
# Everything of a machine that Skiff changes, but its files.
FOOTPRINT = """ip -br link | cut -d' ' -f1; ip -4 route show table all; ip rule; ip netns; nft --stateless list ruleset
    sysctl net.ipv4.ip_forward net.ipv4.conf.all.route_localnet; grep skiff /proc/mounts || true
    if systemctl --quiet is-active docker; then docker ps --all --quiet; docker images --quiet 'skiff/*'; fi"""


def each(guests, action):
    """Runs `action` for all guests at once."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, guests))


def fetch(url):
    """Requests a page from the host, which is in the guests' second network."""
    return run("curl", "--noproxy", "*", "--fail", "--silent", "--show-error", "--max-time", "20", url)


class Cluster:
    def __init__(self, network):
        without_docker = "systemd.mask=docker.service systemd.mask=docker.socket systemd.mask=containerd.service"
        self.master = Guest("master", network, mebibytes=512, kernel_flags=without_docker)
        self.nodes = [Guest("node-1", network), Guest("node-2", network)]
        self.guests = [self.master, *self.nodes]

    def install(self):
        def prepare(guest):
            guest.start_bare()
            guest.receive_package()
            guest.sh(f"({FOOTPRINT}) >footprint")

        each(self.guests, prepare)
        self.master.sh("./provision server")
        flags = self.join_flags()
        each(self.nodes, lambda node: node.sh(f"./provision agent {flags}"))
        self.fetch_kubeconfig()
        self.deploy()

    def join_flags(self):
        """The flags of the line that `skiff token create` prints."""
        return re.search(r"skiff agent (--server .*)", self.master.sh("skiff token create 2>&1"))[1]

    def fetch_kubeconfig(self):
        KUBECONFIG.write_text(self.master.sh("skiff kubeconfig"))

    def deploy(self):
        self.kubectl("apply -f -", given=(REPOSITORY / "tests/vm/workload.yaml").read_text())
        self.wait_until_whole()

    def save(self):
        each(self.guests, lambda guest: guest.monitor("stop"))
        each(self.guests, lambda guest: guest.save("installed"))
        SAVED.write_text(KUBECONFIG.read_text())

    def restore(self):
        KUBECONFIG.write_text(SAVED.read_text())
        each(self.guests, lambda guest: guest.restore("installed"))
        self.uids = self.field(WORKLOAD, ".items[*].metadata.uid")

    def cut_power(self):
        each(self.guests, Guest.cut_power)

    def kubectl(self, line, **options):
        """Runs skiffctl on the host, as from a laptop."""
        return run(SKIFFCTL, "--kubeconfig", KUBECONFIG, *shlex.split(line), **options)

    def get(self, what):
        found = json.loads(self.kubectl(f"get {what} -o json --request-timeout=30s"))
        return found.get("items", found)

    def field(self, what, path):
        return self.kubectl(f"get {what} -o {shlex.quote(f'jsonpath={{{path}}}')} --request-timeout=30s")

    def run_pod(self, name, node, script, **container):
        image = {"image": "skiff-example/busybox:latest", "imagePullPolicy": "Never"}
        containers = [{"name": name, "command": ["sh", "-c", script], **image, **container}]
        spec = {"nodeName": node.name, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": containers}
        self.kubectl("apply -f -", given=json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}))

    def node_addresses(self):
        return self.field("nodes", ".items[*].status.addresses[?(@.type=='InternalIP')].address").split()

    def restarts(self):
        """The restart counts of the workload's pods: diary's, and those of the web servers."""
        pods = self.get(WORKLOAD)
        pods.sort(key=lambda pod: (pod["metadata"]["labels"]["app"], pod["spec"]["nodeName"]))
        return [pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods]

    def diary(self):
        return fetch(f"http://{self.nodes[1].address}:30100").split()

    def assert_recovers(self, restarts):
        """Waits until all works again, with the same pods and these restart counts."""
        eventually("the restarts", lambda: all(count >= due for count, due in zip(self.restarts(), restarts)))
        self.wait_until_whole()
        # All that could hold without agents. Only one that watches and writes can end a new pod.
        names = [f"new-{node.name}-{time.time_ns()}" for node in self.nodes]
        for name, node in zip(names, self.nodes):
            self.run_pod(name, node, "true", resources={"requests": {"memory": "8Mi"}})
        eventually("new pods", lambda: self.field(f"pods {' '.join(names)}", ".items[*].status.phase") == "Succeeded Succeeded")
        assert (self.restarts(), self.field(WORKLOAD, ".items[*].metadata.uid")) == (restarts, self.uids)
        # systemd would hide a crash by a restart.
        for journal in each(self.guests, lambda guest: guest.sh("journalctl --unit 'skiff*' --output=cat")):
            assert not re.findall(r".*(?:panicked|skiff.*service: Failed with result).*", journal)

    def wait_until_whole(self):
        eventually("the cluster to work", self.is_whole)

    def is_whole(self):
        """Asserts that nodes and pods are ready, and that every kind of path between them works."""
        ready = ".items[*].status.conditions[?(@.type=='Ready')].status"
        assert self.field("nodes", ready) == "True True"
        assert self.field(WORKLOAD, ready) == "True True True"
        for node in self.nodes:
            assert fetch(f"http://{node.address}:30100/large").endswith("20000"), "node port"
        balancers = self.field("service diary", ".status.loadBalancer.ingress[*].ip").split()
        assert sorted(balancers) == sorted(self.node_addresses())
        for address in balancers:
            assert "started" in self.master.sh(f"curl -fsS -m 20 {address}:8080"), "load balancer"
        cluster_ip = self.field("service diary", ".spec.clusterIP")
        assert "started" in self.nodes[1].sh(f"curl -fsS -m 20 {cluster_ip}:8080"), "node to Service"
        pods = self.get("pods -l app=web")
        for pod, other in zip(pods, reversed(pods)):
            script = f"""timeout 30 wget -qO- http://diary:8080/large | tail -n 1
                timeout 30 wget -qO- http://{other["status"].get("podIP")}
                nc -w 20 kubernetes.default.svc.cluster.local 443 -e true && echo api"""
            said = self.kubectl(f"exec {pod['metadata']['name']} -- sh -c {shlex.quote(script)}")
            assert said.split() == ["20000", other["spec"]["nodeName"], "api"], said
        return True
