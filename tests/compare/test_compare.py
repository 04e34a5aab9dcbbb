"""Starts Kubernetes' control plane and Skiff's, and sends both the same requests. Each part is a test."""

import os
import warnings
from contextlib import ExitStack

import pytest

from harness.directories import claim, scratch_directory
from harness.namespaces import enter_private_network
from harness.preparation import first_in_path, prepare, require_program, selected
from harness.settings import REPOSITORY, SKIFF, TARGET, path_from

from . import (
    documents,
    generated,
    node_routes,
    pod_states,
    real_pods,
    report,
    scenes,
    scores,
    sequences,
    swap,
    tables,
)
from .answers import FAILING
from .client import Client
from .control_planes import Skiff, Upstream, until
from .real_nodes import SkiffInLab, UpstreamWithKubelet
from .report import (
    DOCUMENTS,
    GENERATED,
    LEAST_SAME_VERDICTS,
    RESULTS,
    Report,
    read_cases,
)
from .session import Session
from .values import HERE, load

# A pattern for the names of seeds, sequences, scenes and files.
ONLY = os.environ.get("ONLY", "")

# These parts share two clusters, in this order: the tables need new clusters, and `create` needs the seeds not to be
# stored yet.
SHARING_PARTS = {
    "tables": tables.run,
    "sequences": sequences.run,
    "scenes": scenes.run,
    "create": generated.create,
    "protobuf": generated.protobuf,
    "update": generated.update,
    "examples": lambda session: documents.run(session, "examples", REPOSITORY / "examples"),
    "manifests": lambda session: documents.run(session, "manifests", path_from("MANIFESTS", REPOSITORY)),
}
# Each of these parts gets new clusters, with nodes that run containers.
PARTS_WITH_NODES = {"node": node_routes.run, "states": pod_states.run, "pods": real_pods.run, "swap": swap.run}
PARTS = SHARING_PARTS | {"scores": scores.run} | PARTS_WITH_NODES


def parameters():
    """The parts that the variable PARTS names, or else all parts. The part `manifests` runs if MANIFESTS is set."""
    chosen = set(os.environ.get("PARTS", "").split() or PARTS) - {"manifests"}
    if os.environ.get("MANIFESTS"):
        chosen.add("manifests")
    # An unknown name becomes a test that fails.
    names = [name for name in PARTS if name in chosen] + sorted(chosen - PARTS.keys())
    return [pytest.param("shared" if name in SHARING_PARTS else name, name, id=name) for name in names]


@pytest.mark.parametrize(("session", "part"), parameters(), indirect=["session"], scope="module")
def test_part(session, part):
    session.cases.clear()
    PARTS[part](session)
    for client in (session.upstream, session.skiff):
        client.plane.check_alive()

    if ONLY and not session.cases:
        pytest.skip(f"ONLY={ONLY} selects no case of this part")
    assert ONLY or any(case.part == part for case in session.cases), "the part has compared nothing; check its input files"
    judged = Report(session.cases)
    print(judged.figures())
    if examples := judged.examples(FAILING):
        pytest.fail(f"differences.yaml does not list these differences; the cases are in {RESULTS}\n{examples}", pytrace=False)
    assert judged.other_verdicts(DOCUMENTS) == 0, "a document must have the same verdict, even if the difference is listed"


@pytest.fixture(scope="module")
def parts(request):
    parts = selected(request, "part")
    unknown = set(parts) - PARTS.keys()
    assert not unknown, f"PARTS names an unknown part; choose among {', '.join(PARTS)}"
    assert "manifests" not in parts or path_from("MANIFESTS", REPOSITORY).is_dir(), "MANIFESTS must name a directory"
    return parts


@pytest.fixture(scope="module")
def isolated(parts):
    """Installs Kubernetes' programs, and enters a network namespace without a route."""
    require_program(SKIFF)
    if PARTS_WITH_NODES.keys() & parts:
        prepare("scripts/install-deps", "--beside-upstream")
        prepare("scripts/build-images")
    prepare("scripts/with-upstream", "true")
    enter_private_network()
    os.environ.setdefault("GOGC", "400")  # Upstream answers faster with fewer collections.
    with first_in_path(TARGET / "upstream/bin"):
        yield


@pytest.fixture(scope="module")
def results(isolated, parts):
    """The directory for cases and logs. At the end, this fixture checks the limits that concern all parts together."""
    with claim(RESULTS):
        for part in report.PARTS:
            (RESULTS / f"{part}.jsonl").unlink(missing_ok=True)
        yield RESULTS
        judged = Report(read_cases(RESULTS))

    is_complete = not ONLY and PARTS.keys() - {"manifests"} <= set(parts)
    for entry in judged.unused_entries() if is_complete else []:
        warnings.warn(f"unused in differences.yaml: {entry}", stacklevel=1)
    assert judged.total("cases") > 0, "no case ran"
    same_verdicts = judged.total("same verdict", GENERATED)
    generated_cases = judged.total("cases", GENERATED)
    assert same_verdicts >= LEAST_SAME_VERDICTS * generated_cases, "too many generated cases have another verdict"


@pytest.fixture(scope="module")
def session(results, request):
    """New clusters, either for all sharing parts or for the one part that the parameter names."""
    logs = results if request.param == "shared" else results / request.param
    logs.mkdir(exist_ok=True)
    with scratch_directory("skiff-compare-") as data, ExitStack() as cleanup:
        planes = control_planes(request.param, data, logs)
        for plane in planes:
            cleanup.callback(plane.stop)
            plane.start_api()
            plane.start_controllers()
        session = Session(Client(planes[0]), Client(planes[-1]), results, ONLY)
        if len(planes) == 2:
            copy_default_classes(session)
        yield session


def control_planes(name, data, logs):
    """Returns Kubernetes' control plane and Skiff's. The part `swap` has only one cluster, which consists of both."""
    features = load(HERE / "components.yaml")["features"]
    if name == "swap":
        return [swap.MixedCluster(data, logs)]
    if name == "scores":
        return [scores.UpstreamWithScores(data, logs, features), Skiff(data, logs)]
    if name in PARTS_WITH_NODES:
        return [UpstreamWithKubelet(data, logs, features), SkiffInLab(data, logs)]
    return [Upstream(data, logs, features), Skiff(data, logs)]


def copy_default_classes(session):
    """Gives upstream the classes that Skiff starts with."""
    session.both(lambda client: client.ensure_namespace("default"))
    for path in ("/apis/storage.k8s.io/v1/storageclasses", "/apis/networking.k8s.io/v1/ingressclasses"):
        until(f"Skiff's {path}", lambda path=path: session.copy_to_upstream(path))
