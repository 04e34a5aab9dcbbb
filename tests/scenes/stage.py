"""One run of the scenes: a namespace with or without the mesh's label, its clients and its servers."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.lab import Lab, Object
from harness.settings import PATIENCE, SLOWDOWN
from harness.waiting import NotYet, eventually

from .faults import CLIENT_NODE, SERVER_NODE, Fault
from .in_pods.catalogue import CASES
from .in_pods.scene import CONTROL_PORT, HEADLESS, OUTSIDER, READINESS_PORT, Case

# The pods mount this directory at /scenes, and import it as the package `scenes`.
IN_PODS = Path(__file__).with_name("in_pods")
LABEL = "skiff.dev/mesh"
NGINX_PORTS = {8080, 8081, 8082, 8083}


def is_true(pod: Object, condition: str) -> bool:
    return any(found["type"] == condition and found["status"] == "True" for found in pod["status"].get("conditions", []))


def is_ready(pod: Object) -> bool:
    return is_true(pod, "Ready")


def server_of(case: Case) -> str:
    return case.program if case.scene.pod == "shared" else f"{case.program}{list(CASES).index(case.name)}"


class Stage:
    def __init__(self, lab: Lab, image: str, has_mesh: bool) -> None:
        self.lab, self.image, self.has_mesh = lab, image, has_mesh
        self.namespace = "mesh" if has_mesh else "plain"

    def set_up(self, cases: list[Case]) -> None:
        """Creates the namespace, the clients and the shared servers."""
        labels = {LABEL: "enabled"} if self.has_mesh else {}
        self.lab.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}})
        files = {path.name: path.read_text() for path in IN_PODS.iterdir() if path.suffix in (".py", ".conf")}
        self.lab.create(self.object("v1", "ConfigMap", "scenes", data=files))
        for client in ("client", OUTSIDER):
            self.lab.create(self.deployment(client, CLIENT_NODE, {"command": ["sleep", "86400"]}))
        shared = [case for case in cases if case.scene.pod == "shared"]
        for name in {server_of(case) for case in shared}:
            self.create_server([case for case in shared if server_of(case) == name])

    def object(self, version: str, kind: str, name: str, **fields: Any) -> Object:
        metadata = {"name": name, "namespace": self.namespace, "labels": {"app": name.removesuffix("-headless")}}
        return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}

    def deployment(self, name: str, node: str, container: Object) -> Object:
        variables = {"TEST_SLOWDOWN": str(SLOWDOWN), "GRPC_DNS_RESOLVER": "native"}
        common = {
            "name": "main",
            "image": self.image,
            "imagePullPolicy": "Never",
            "workingDir": "/",
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "scenes", "mountPath": "/scenes"}],
        }
        spec = {
            "nodeName": node,
            "enableServiceLinks": False,
            "securityContext": {"runAsUser": 65534, "runAsGroup": 65534},
            "containers": [common | container],
            "volumes": [{"name": "scenes", "configMap": {"name": "scenes"}}],
        }
        labels = {"app": name} | ({LABEL: "disabled"} if name == OUTSIDER else {})
        template = {"metadata": {"labels": labels}, "spec": spec}
        return self.object("apps/v1", "Deployment", name, spec={"selector": {"matchLabels": {"app": name}}, "template": template})

    def create_server(self, cases: list[Case]) -> None:
        name, program, is_late = server_of(cases[0]), cases[0].program, cases[0].scene.pod == "late"
        command = ["python3", "-m", "scenes.server", program, "late" if is_late else "now", *(case.name for case in cases)]
        probe = {"tcpSocket": {"port": READINESS_PORT}, "periodSeconds": 1, "timeoutSeconds": PATIENCE}
        numbers = {CONTROL_PORT, *(case.port for case in cases), *(NGINX_PORTS if program == "nginx" else ())}
        # These names declare no protocol, so the mesh detects it.
        spec = {"selector": {"app": name}, "ports": [{"name": f"p{port}", "port": port} for port in sorted(numbers)]}
        self.lab.create(
            self.object("v1", "Service", name, spec=spec),
            self.object("v1", "Service", f"{name}-headless", spec=spec | {"clusterIP": "None"}),
            self.deployment(name, SERVER_NODE, {"command": command} | ({} if is_late else {"readinessProbe": probe})),
        )

    def ctl(self, *arguments: str) -> None:
        self.lab.run("skiffctl", "-n", self.namespace, *arguments)

    def await_pods(self, app: str, wanted: str, fits: Callable[[list[Object]], bool]) -> list[Object]:
        pods = []

        def have_come_to_fit() -> bool:
            pods[:] = self.lab.items("pods", "-n", self.namespace, "-l", f"app={app}")
            if not fits(pods):
                raise NotYet([pod["status"] for pod in pods])
            return True

        eventually(f"{app} to be {wanted}", have_come_to_fit, seconds=4 * PATIENCE, pause=0.5)
        return pods

    def await_pod(self, app: str, wanted: str = "ready", fits: Callable[[Object], bool] = is_ready) -> str:
        """Returns the name of the only pod, once it fits. Exactly the mesh's pods must be members."""
        is_member = self.has_mesh and app != OUTSIDER
        pods = self.await_pods(
            app,
            f"{wanted} and {'a member' if is_member else 'outside the mesh'}",
            lambda pods: len(pods) == 1 and fits(pods[0]) and is_true(pods[0], "skiff.dev/Mesh") == is_member,
        )
        return str(pods[0]["metadata"]["name"])

    def perform(self, action: str, app: str) -> str:
        """Performs an action that a scene has asked for, and returns the name of the server's pod."""
        match action:
            case "find pod":
                return self.await_pod(app)
            case "roll out":
                old = self.await_pod(app)
                self.ctl("rollout", "restart", f"deployment/{app}")
                return self.await_pod(app, "replaced", lambda pod: is_ready(pod) and pod["metadata"]["name"] != old)
            case "scale to zero":
                self.ctl("scale", f"deployment/{app}", "--replicas=0")
                self.await_pods(app, "gone", lambda pods: not pods)
                return ""
            case "await restart":
                return self.await_pod(
                    app, "restarted", lambda pod: is_ready(pod) and pod["status"]["containerStatuses"][0]["restartCount"] > 0
                )
            case "await unready":
                return self.await_pod(app, "unready", lambda pod: not is_ready(pod))
        raise RuntimeError(f"no action is named {action!r}")

    def observe(self, case: Case, fault: Fault | None) -> str:
        """Plays a case, and returns its observation. A failure becomes one that no scene expects."""
        has_arrived = False

        def perform(action: str) -> str:
            nonlocal has_arrived
            if fault and action == fault.kind:
                has_arrived = True
                fault.arrivals.release()
                fault.wait(fault.struck)
            elif fault and action == "await healing":
                fault.wait(fault.healed)
            else:
                return self.perform(action, server_of(case))
            return ""

        try:
            if case.scene.pod == "shared":
                return self.play(case, perform)
            self.create_server([case])
            observation = self.play(case, perform)
            self.ctl("delete", "deployments,services", "-l", f"app={server_of(case)}", "--wait=false")
            return observation
        except Exception as error:  # noqa: BLE001
            return f"error: {error}"
        finally:
            if fault and not has_arrived:
                fault.arrivals.release()

    def play(self, case: Case, perform: Callable[[str], str]) -> str:
        client = self.await_pod(OUTSIDER if case.route == OUTSIDER else "client")
        host = f"{server_of(case)}{'-headless' if case.route == HEADLESS else ''}.{self.namespace}.svc.cluster.local"
        command = ("python3", "-m", "scenes.client", case.name, host)
        process = self.lab.start("skiffctl", "-n", self.namespace, "exec", "-i", client, "--", *command)
        assert process.stdin and process.stdout and process.stderr
        watchdog = threading.Timer(10 * PATIENCE, process.kill)
        watchdog.daemon = True
        watchdog.start()
        try:
            for line in process.stdout:
                verb, _, rest = line.rstrip("\n").partition(" ")
                if verb == "saw":
                    return rest
                print(perform(rest), file=process.stdin, flush=True)
            errors = process.stderr.read()
            (self.lab.logs / f"{self.namespace}-{case.name.replace('/', '-')}.log").write_text(errors)
            complaints = [line for line in errors.splitlines() if "exit code" not in line]
            raise RuntimeError(complaints[-1][:300] if complaints else "the scene does not end")
        finally:
            watchdog.cancel()
            process.kill()
            process.communicate()
