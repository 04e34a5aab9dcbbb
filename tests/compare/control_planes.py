"""Starts and stops the two control planes, for the comparison and for bench/beside-upstream.

Ports are fixed, because the control planes run in a network namespace of their own.
"""

import base64
import http.client
import json
import re
import socket
import ssl
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from harness import commands
from harness.namespaces import PRIVATE_ADDRESS, has_private_network
from harness.settings import SKIFF
from harness.waiting import eventually

PATIENCE_SECONDS = 420
NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
# Python refuses a certificate authority that does not state the usage of its key.
CA_KEY_USAGE = ["-addext", "keyUsage=critical,keyCertSign"]


def until[T](what: str, test: Callable[[], T], pause: float = 0.1) -> T:
    """Returns the first true result of `test`. Failed requests count as false."""
    return eventually(what, test, seconds=PATIENCE_SECONDS, pause=pause, tolerates=(OSError, http.client.HTTPException))


class ControlPlane:
    """The processes of one cluster, and its administrator's TLS settings. Nodes may stay silent for an hour."""

    name: str
    port: int
    tls: ssl.SSLContext

    def __init__(self, data: Path, logs: Path) -> None:
        assert has_private_network(), "a control plane needs a network namespace of its own; use scripts/with-upstream"
        self.data, self.logs = data, logs
        self.processes: dict[str, subprocess.Popen[str]] = {}

    def start_api(self) -> None:
        """Returns when the API server is ready."""
        raise NotImplementedError

    def start_controllers(self) -> None:
        """Starts the controllers and the scheduler, if they are programs of their own."""

    def stop(self) -> None:
        for process in reversed(self.processes.values()):
            process.kill()
            process.wait()

    def spawn(self, program: str | Path, *arguments: str | Path) -> None:
        name = Path(program).name
        with open(self.logs / f"{name}.log", "w") as log:
            self.processes[name] = commands.start(program, *arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def check_alive(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                last_lines = (self.logs / f"{name}.log").read_text()[-800:]
                raise RuntimeError(f"{name} ended with status {process.returncode}:\n{last_lines}")

    def trust(self, ca: Path, certificate: Path, key: Path) -> None:
        self.tls = ssl.create_default_context(cafile=ca)
        self.tls.load_cert_chain(certificate, key)

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=PATIENCE_SECONDS)

    def is_ready(self) -> bool:
        self.check_alive()
        connection = self.connect()
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200


class Skiff(ControlPlane):
    name = "skiff"

    def start_api(self) -> None:
        self.spawn(SKIFF, "server", f"--data-dir={self.data}/skiff", f"--node-ip={PRIVATE_ADDRESS}", "--node-lease-seconds=3600")
        until("Skiff's kubeconfig", lambda: self.read_kubeconfig(self.data / "skiff/admin.kubeconfig"), 0.005)
        until("Skiff", self.is_ready, 0.02)

    def read_kubeconfig(self, path: Path) -> bool:
        self.check_alive()
        text = path.read_text()
        files = [self.data / f"{name}-data" for name in ("certificate-authority", "client-certificate", "client-key")]
        for file in files:
            file.write_bytes(base64.b64decode(re.findall(file.name + r'"?:\s*"?([\w+/=]+)', text)[0]))
        self.port = int(re.findall(r'https://[^\s"]+:(\d+)', text)[0])
        self.trust(*files)
        return True


class Upstream(ControlPlane):
    name = "upstream"
    port = 7443
    scheduler_flags: Sequence[str] = ()

    def __init__(self, data: Path, logs: Path, features: Sequence[str] = ()) -> None:
        super().__init__(data, logs)
        self.gates = [f"--feature-gates={feature}=true" for feature in features]
        self.pki = data / "pki"
        self.make_keys()

    def start_api(self) -> None:
        pki, etcd = self.pki, "http://127.0.0.1:2379"
        self.spawn("etcd", f"--data-dir={self.data}/etcd", f"--listen-client-urls={etcd}",
                   f"--advertise-client-urls={etcd}", "--listen-peer-urls=http://127.0.0.1:2380")
        # An API server that finds no etcd backs off for a second, which the benchmark would count.
        until("etcd", lambda: socket.create_connection(("127.0.0.1", 2379)), 0.005).close()
        self.spawn("kube-apiserver", *self.gates, f"--etcd-servers={etcd}", "--bind-address=127.0.0.1",
                   f"--secure-port={self.port}", f"--advertise-address={PRIVATE_ADDRESS}", f"--cert-dir={pki}",
                   f"--client-ca-file={pki}/ca.crt", f"--tls-cert-file={pki}/server.crt",
                   f"--tls-private-key-file={pki}/server.key", "--authorization-mode=Node,RBAC",
                   "--enable-admission-plugins=NodeRestriction", "--allow-privileged",
                   "--service-cluster-ip-range=10.96.0.0/12", f"--service-account-key-file={pki}/sa.key",
                   f"--service-account-signing-key-file={pki}/sa.key",
                   f"--kubelet-client-certificate={pki}/admin.crt", f"--kubelet-client-key={pki}/admin.key",
                   "--kubelet-preferred-address-types=InternalIP",
                   "--service-account-issuer=https://kubernetes.default.svc.cluster.local")
        until("kube-apiserver", self.is_ready, 0.02)

    def start_controllers(self) -> None:
        pki = self.pki
        common = [*self.gates, "--leader-elect=false", "--secure-port=0", "--kube-api-qps=5000", "--kube-api-burst=10000"]
        self.spawn("kube-controller-manager", *common, f"--kubeconfig={pki}/manager.conf",
                   f"--root-ca-file={pki}/ca.crt", "--use-service-account-credentials",
                   f"--service-account-private-key-file={pki}/sa.key", f"--cluster-signing-cert-file={pki}/ca.crt",
                   f"--cluster-signing-key-file={pki}/ca.key", "--allocate-node-cidrs", "--cluster-cidr=10.244.0.0/16",
                   "--node-monitor-grace-period=1h", f"--flex-volume-plugin-dir={self.data}/flex")
        self.spawn("kube-scheduler", *common, *self.scheduler_flags, f"--kubeconfig={pki}/scheduler.conf")

    def make_keys(self) -> None:
        """Writes certificates and kubeconfigs. The keys are P-256, as Skiff's are."""
        pki = self.pki
        pki.mkdir()
        commands.run("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out", pki / "sa.key")
        subjects = {
            "ca": "/CN=ca",
            "server": "/CN=server",
            "admin": "/O=system:masters/CN=admin",
            "manager": "/CN=system:kube-controller-manager",
            "scheduler": "/CN=system:kube-scheduler",
            "node": "/O=system:nodes/CN=system:node:real",
        }
        signed = ["-CA", f"{pki}/ca.crt", "-CAkey", f"{pki}/ca.key",
                  "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=IP:127.0.0.1"]
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": f"{pki}/ca.crt"}
        for name, subject in subjects.items():
            certificate, key = f"{pki}/{name}.crt", f"{pki}/{name}.key"
            commands.run("openssl", "req", "-x509", *NEW_KEY, "-days", "2", "-subj", subject, "-keyout", key,
                         "-out", certificate, *(CA_KEY_USAGE if name == "ca" else signed))
            (pki / f"{name}.conf").write_text(json.dumps({
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "c",
                "clusters": [{"name": "c", "cluster": cluster}],
                "users": [{"name": "c", "user": {"client-certificate": certificate, "client-key": key}}],
                "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
            }))
        self.trust(pki / "ca.crt", pki / "admin.crt", pki / "admin.key")
