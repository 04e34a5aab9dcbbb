"""Runs the guestbook on the course's reference solution in a lab: first without Skiff, and then beside Skiff."""

import collections
import contextlib
import json
import re
import select
import shlex
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from harness.settings import CARGO_TARGET, REPOSITORY, SKIFF, SLOWDOWN
from harness.waiting import eventually

from .shell import Failure
from .terminal import BUILD_LIMIT, COMMAND_LIMIT, Terminal, open_terminal

pytestmark = pytest.mark.course_lab

NODES = ["node-1", "node-2"]
# Seconds until a condition must hold, and for one request.
WAIT_LIMIT = 120 * SLOWDOWN
REQUEST_LIMIT = 15 * SLOWDOWN
# This many answers through each node show that load has really run.
ENOUGH_ANSWERS = 25
# The server stays dead for longer than a node may be silent, which is 8 seconds.
OUTAGE = 10

wait_until = partial(eventually, seconds=WAIT_LIMIT, pause=0.5)


def test_guestbook(guestbook):
    """Each step needs the lab as the previous step has left it."""
    try:
        guestbook.dinghy_builds()
        guestbook.the_agent_refuses_to_run_outside_a_lab()
        guestbook.the_cluster_runs_without_skiff()
        guestbook.the_guestbook_runs_on_both_nodes()
        guestbook.an_update_loses_no_request()
        guestbook.the_guestbook_survives_a_killed_server()
        guestbook.the_guestbook_recovers_from_a_dead_node()
        guestbook.the_agent_and_the_scheduler_run_beside_skiff()
        guestbook.skiff_takes_everything_back()
        guestbook.lab_down_removes_everything()
    except AssertionError:
        guestbook.print_evidence()
        raise


@pytest.fixture
def guestbook(readers_tools):
    with open_terminal(REPOSITORY / "course") as terminal:
        yield Guestbook(terminal)


def quote(path: Path) -> str:
    return shlex.quote(str(path))


class Load:
    """Counts the results that load.py has written so far."""

    def __init__(self, file: Path, addresses: list[str]) -> None:
        self.file = file
        self.addresses = addresses

    def results(self) -> collections.Counter[str]:
        # The last line may be incomplete.
        return collections.Counter(self.file.read_text().split("\n")[:-1])

    def wait_for_more(self, version: str) -> None:
        before = self.results()

        def has_enough() -> bool:
            new_results = self.results() - before
            return all(new_results[f"{address} {version}"] >= ENOUGH_ANSWERS for address in self.addresses)

        wait_until(f"answers of {version} through both nodes", has_enough)

    def require_no_loss(self) -> None:
        results = self.results()
        failures = {result: count for result, count in results.items() if not result.endswith((" v1", " v2"))}
        assert not failures, f"of {results.total()} requests, these have failed: {failures}"
        print(f"{results.total()} requests, and none has failed")


class Guestbook:
    def __init__(self, terminal: Terminal) -> None:
        self.shell = terminal.shell
        self.scratch = terminal.lab.home
        self.lab = terminal.lab.directory
        self.dinghy = Path()

    # The steps, in their order.

    def dinghy_builds(self) -> None:
        self.run(f"export CARGO_TARGET_DIR={quote(CARGO_TARGET / 'course-lab')}")
        output = self.run("cargo course lab build", BUILD_LIMIT)
        self.dinghy = Path(re.findall(r"^The program is (.*)\.$", output, re.MULTILINE)[0])

    def the_agent_refuses_to_run_outside_a_lab(self) -> None:
        # Even an agent that did not refuse could reach only an empty namespace and a mock of Docker's socket.
        path = self.scratch / "docker.sock"
        with socket.socket(socket.AF_UNIX) as docker:
            docker.bind(str(path))
            docker.listen()
            options = f"--name test --address 192.0.2.1 --container-label test=test --docker-socket {quote(path)}"
            code = self.shell.run(f"unshare --net {quote(self.dinghy)} agent {options}", WAIT_LIMIT)
            output = self.shell.take_output()
            assert code == 1 and "the agent runs only inside a lab" in output, f"exit code {code}:\n{output}"
            assert not select.select([docker], [], [], 0)[0], "the agent has called Docker before it refused"

    def the_cluster_runs_without_skiff(self) -> None:
        self.choose_parts("cluster")
        self.require_programs({"master-1": ["dinghy", "dinghy"], "node-1": ["dinghy"], "node-2": ["dinghy"]})
        wait_until("both nodes to be ready", lambda: self.ready_nodes() == NODES)

    def the_guestbook_runs_on_both_nodes(self) -> None:
        self.deploy()
        nodes = self.nodes_of_pods()
        assert nodes == set(NODES), f"the pods run on {nodes}"

    def an_update_loses_no_request(self) -> None:
        with self.load_without_loss() as load:
            load.wait_for_more("v1")
            self.run("kubectl set image deployment/flask-app flask-app=skiff-example/flask-web:v2")
            self.wait_for_guestbook()
            load.wait_for_more("v2")

    def the_guestbook_survives_a_killed_server(self) -> None:
        containers = self.containers()
        pods = self.pods("{.metadata.uid} {.spec.nodeName} {.status.podIP}")
        with self.load_without_loss() as load:
            self.run("cargo course lab kill server")
            assert not self.succeeds("kubectl get nodes"), "the killed server still answers"
            time.sleep(OUTAGE)
            load.wait_for_more("v2")

        self.choose_parts("cluster")
        self.wait_for_guestbook()
        assert self.pods("{.metadata.uid} {.spec.nodeName} {.status.podIP}") == pods, "the pods have changed"
        assert self.containers() == containers, "the restarted agents have not adopted their containers"

    def the_guestbook_recovers_from_a_dead_node(self) -> None:
        victim = self.run("kubectl get pods -l app=redis -o jsonpath='{.items[0].spec.nodeName}'")
        (survivor,) = set(NODES) - {victim}
        self.run(f"skiff lab kill --power {victim}")
        wait_until(f"only {survivor} to be ready", lambda: self.ready_nodes() == [survivor])
        wait_until(f"{survivor} to have all pods", lambda: self.pods("{.spec.nodeName}").count(survivor) == 3)
        wait_until(f"{survivor} to answer", lambda: self.answers(survivor))

        self.choose_parts("cluster")
        wait_until(f"{victim} to be back", lambda: self.ready_nodes() == NODES)
        self.wait_for_guestbook()

    def the_agent_and_the_scheduler_run_beside_skiff(self) -> None:
        self.choose_parts("agent scheduler")
        self.require_programs({"master-1": ["dinghy", "skiff"], "node-1": ["skiff"], "node-2": ["dinghy"]})
        wait_until("both nodes to be ready", lambda: self.ready_nodes() == NODES)
        self.run("kubectl cordon node-1")
        self.deploy()
        self.run("kubectl uncordon node-1")

        assert self.nodes_of_pods() == {"node-2"} and self.containers(), "Dinghy's agent does not run the pods"
        log = self.run("cargo course lab log scheduler")
        assert all(name in log for name in self.pods("{.metadata.name}")), f"Dinghy has not bound each pod:\n{log}"

    def skiff_takes_everything_back(self) -> None:
        self.choose_parts("none")
        self.require_programs({"master-1": ["skiff"], "node-1": ["skiff"], "node-2": ["skiff"]})
        assert not self.containers(), "containers of Dinghy are left"
        # The new pod needs Skiff's scheduler.
        self.run("kubectl delete pod -l app=redis --wait=false")
        self.wait_for_guestbook()

    def lab_down_removes_everything(self) -> None:
        self.choose_parts("watch")
        processes = self.processes("master-1")
        self.run("skiff lab down")
        assert not self.lab.exists(), f"{self.lab} is left"
        assert not any(program_of(process) for process in processes), "processes are left"

    # The helpers of the steps.

    def run(self, command: str, seconds: float = COMMAND_LIMIT) -> str:
        code = self.shell.run(command, seconds)
        output = self.shell.take_output().strip()
        assert code == 0, f"`{command}` exits with {code}:\n{output}"
        return output

    def succeeds(self, command: str) -> bool:
        return self.shell.run(f"{command} >/dev/null 2>&1", COMMAND_LIMIT) == 0

    def choose_parts(self, parts: str) -> None:
        """Like a reader, pastes the printed lines that point kubectl at the lab."""
        output = self.run(f"cargo course lab {parts}")
        for line in re.findall(r"^ +((?:kubectl\(\)|unset|export) .*)", output, re.MULTILINE):
            self.run(line)

    def machine(self, name: str) -> dict[str, str]:
        machines = json.loads(self.run("skiff lab status -o json 2>/dev/null"))["machines"]
        return next(machine for machine in machines if machine["name"] == name)

    def processes(self, machine: str) -> list[str]:
        return self.run(f"ip netns pids {self.machine(machine)['namespace']}").split()

    def require_programs(self, expected: dict[str, list[str]]) -> None:
        """Asks the kernel which processes of Skiff and Dinghy run on each machine."""
        names = {SKIFF.resolve(): "skiff", self.dinghy.resolve(): "dinghy"}

        def programs_on(machine: str) -> list[str]:
            programs = [program_of(process) for process in self.processes(machine)]
            return sorted(names[program] for program in programs if program in names)

        # For a moment, a new child looks like its parent. So one look is not enough.
        wait_until(
            f"the machines to run exactly {expected}",
            lambda: all(programs_on(machine) == programs for machine, programs in expected.items()),
        )

    def containers(self) -> set[str]:
        """Returns the ids of the running containers that Dinghy's agents have started."""
        ids = set()
        for node in NODES:
            label = self.run(f"skiff lab exec {node} -- printenv SKIFF_LAB_CONTAINER_LABEL")
            ids.update(self.run(f"docker ps --quiet --filter label={label}").split())
        return ids

    def ready_nodes(self) -> list[str]:
        ready = set()
        for node in json.loads(self.run("kubectl get nodes -o json"))["items"]:
            conditions = {item["type"]: item["status"] for item in node.get("status", {}).get("conditions", [])}
            spec = node.get("spec", {})
            if conditions.get("Ready") == "True" and spec.get("podCIDR") and not spec.get("taints"):
                ready.add(node["metadata"]["name"])
        return sorted(ready)

    def pods(self, fields: str) -> list[str]:
        template = "{range .items[*]}" + fields + r'{"\n"}{end}'
        return sorted(self.run(f"kubectl get pods -o jsonpath='{template}'").splitlines())

    def nodes_of_pods(self) -> set[str]:
        return set(self.pods("{.spec.nodeName}"))

    def answers(self, node: str) -> bool:
        url = f"http://{self.machine(node)['address']}:30080/"
        return self.succeeds(f"skiff lab exec master-1 -- curl --noproxy '*' --fail --max-time {3 * SLOWDOWN} {url}")

    def deploy(self) -> None:
        self.run(f"kubectl apply -f {quote(REPOSITORY / 'examples/guestbook')}")
        self.wait_for_guestbook()

    def wait_for_guestbook(self) -> None:
        for name in ("redis", "flask-app"):
            self.run(f"kubectl rollout status deployment/{name} --timeout={WAIT_LIMIT}s")
        readiness = '{.status.conditions[?(@.type=="Ready")].status}{.metadata.deletionTimestamp}'
        wait_until("exactly three pods, which are ready", lambda: self.pods(f"[{readiness}]") == ["[True]"] * 3)
        wait_until("both nodes to answer", lambda: all(self.answers(node) for node in NODES))

    @contextlib.contextmanager
    def load_without_loss(self) -> Iterator[Load]:
        load = Load(self.scratch / "load", [self.machine(node)["address"] for node in NODES])
        load.file.write_text("")
        program = f"python3 -B {quote(Path(__file__).resolve().with_name('load.py'))}"
        arguments = f"{REQUEST_LIMIT} {' '.join(load.addresses)}"
        self.run(f"skiff lab exec master-1 -- {program} {arguments} >>{quote(load.file)} 2>&1 & load=$!")
        yield load
        self.run("kill $load && { wait $load || true; }")
        load.require_no_loss()

    def print_evidence(self) -> None:
        # After a command has hung, the shell cannot run another one.
        with contextlib.suppress(Failure, OSError):
            self.shell.run("kubectl get nodes,pods -o wide --request-timeout=5s; cargo course lab log", 30 * SLOWDOWN)
        print(self.shell.take_output())


def program_of(process: str) -> Path | None:
    try:
        return Path(f"/proc/{process}/exe").readlink()
    except OSError:
        return None
