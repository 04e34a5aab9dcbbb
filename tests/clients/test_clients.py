"""Takes each client library through the same steps in one lab, beside a busy core."""

import os
import select
import shutil
import signal

import pytest

from harness.directories import remove_tree
from harness.lab import Lab
from harness.preparation import prepare, selected
from harness.settings import PATIENCE, TARGET, number_from
from harness.waiting import eventually

from .steps import STEPS, pods, write_source

CLIENTS = ["python-22", "python-30", "python-35", "python-37", "javascript", "fabric8", "java", "ansible"]
# kubernetes.core has no module for these.
ABSENT = {("ansible", "watch"), ("ansible", "latest"), ("ansible", "download"), ("ansible", "send")}
CASES = [(client, step) for client in CLIENTS for step in STEPS if (client, step) not in ABSENT]

RESULTS = TARGET / "clients/results"
# The drivers share this directory with the pod `box`.
FILES = RESULTS / "files"
# It ends with its parent, even after SIGKILL.
BUSY_LOOP = "while kill -0 $PPID; do :; done"


@pytest.mark.parametrize(("client", "step"), CASES, ids=["/".join(case) for case in CASES])
def test_client(driver, client, step):
    # Ansible does not follow a log.
    is_stream = STEPS[step].is_stream and (client, step) != ("ansible", "logs")
    rounds = number_from("ROUNDS", 30) if is_stream else 1
    assert rounds >= 1, "ROUNDS must be at least 1"
    for number in range(1, rounds + 1):
        driver.perform(step, f"{client}-{step}-{number}")


@pytest.fixture(scope="module")
def lab(request):
    prepare("scripts/install-deps", "--clients")
    prepare("scripts/build-images")
    prepare("tests/clients/install", *sorted(set(selected(request, "client"))))
    with Lab(RESULTS) as lab:
        remove_tree(FILES)
        write_source(FILES)
        lab.up("--nodes=2", "--share", FILES)
        lab.create(*pods(FILES))
        lab.run("skiffctl", "wait", "pod/box", "--for=condition=Ready", f"--timeout={2 * PATIENCE}s")
        lab.run("skiffctl", "wait", "pod/counter", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={PATIENCE}s")
        lab.start("sh", "-c", BUSY_LOOP)
        yield lab


@pytest.fixture
def driver(lab, client):
    driver = Driver(lab, client)
    yield driver
    driver.stop()


class Driver:
    """A process that performs steps with one client. README.md has the protocol."""

    def __init__(self, lab, client):
        self.log = lab.logs / f"{client}.log"
        with self.log.open("a") as log:
            self.process = lab.start(TARGET / "clients" / client / "run", cwd=FILES, stderr=log)
        self.has_answered = False

    def stop(self):
        os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def perform(self, step, name):
        """Runs one round. A wrong result stays in the directory `name`."""
        result = FILES / name / "data"
        result.parent.mkdir()
        # A driver's first answer includes its start.
        seconds = PATIENCE if self.has_answered else 2 * PATIENCE

        try:
            os.write(self.process.stdin.fileno(), f"{step}\t{name}\t{STEPS[step].script}\n".encode())
        except BrokenPipeError:
            raise AssertionError(f"the client has ended before {name}; see {self.log}") from None
        self.has_answered = bool(select.select([self.process.stdout], [], [], seconds)[0])
        assert self.has_answered, f"the client hangs in {name} for {seconds} s; see {self.log}"
        assert self.process.stdout.readline() == "done\n", f"the client fails in {name}; see {self.log}"

        # The pod may still be writing what the client has sent.
        eventually(f"the right content in {result}", lambda: STEPS[step].is_met_by(result))
        shutil.rmtree(result.parent)
