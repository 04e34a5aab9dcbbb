"""Starts Kubernetes' control plane and Skiff's, sends both the same requests, and reports the differences."""

import argparse
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import documents
import generated
import node_routes
import pod_states
import real_pods
import report
import scenes
import scores
import sequences
import swap
import tables
from client import Client
from control_planes import Skiff, Upstream, until
from real_nodes import SkiffLab, UpstreamWithKubelet
from session import Session
from values import HERE, REPOSITORY, load

# In this order: the tables need new clusters, and `create` needs the seeds not to be stored yet.
PARTS = {
    "tables": tables.run,
    "sequences": sequences.run,
    "scenes": scenes.run,
    "create": generated.create,
    "protobuf": generated.protobuf,
    "update": generated.update,
    "examples": lambda session: documents.run(session, "examples", REPOSITORY / "examples"),
    "scores": scores.run,
    "node": node_routes.run,
    "states": pod_states.run,
    "pods": real_pods.run,
}
WITH_NODES = (UpstreamWithKubelet, SkiffLab)
# Parts that need clusters of their own.
APART = {"scores": (scores.UpstreamWithScores, Skiff), "node": WITH_NODES, "states": WITH_NODES, "pods": WITH_NODES}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="*", choices=[*PARTS, "swap"], default=[*PARTS, "swap"])
    parser.add_argument("--only", default="", help="a pattern for the names of seeds, sequences, scenes and files")
    parser.add_argument("--manifests", type=Path, help="a directory with further YAML files, at any depth")
    parser.add_argument("--results", type=Path, default=report.RESULTS, help="the directory for cases and logs")
    arguments = parser.parse_args()
    if arguments.manifests and not arguments.manifests.is_dir():
        parser.error(f"{arguments.manifests} is not a directory")
    return arguments


def copy_default_classes(session: Session) -> None:
    """Gives upstream the classes that Skiff starts with."""
    session.both(lambda client: client.ensure_namespace("default"))
    for path in ("/apis/storage.k8s.io/v1/storageclasses", "/apis/networking.k8s.io/v1/ingressclasses"):
        until(f"Skiff's {path}", lambda path=path: session.copy_to_upstream(path))


def run_on_new_clusters(parts: dict[str, Callable[[Session], None]], results: Path, only: str) -> None:
    first = next(iter(parts))
    upstream, skiff = APART.get(first, (Upstream, Skiff))
    logs = results / first if first in APART else results
    logs.mkdir(exist_ok=True)
    with ExitStack() as cleanup:
        data = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="skiff-compare-")))
        planes = upstream(data, logs, load(HERE / "components.yaml")["features"]), skiff(data, logs)
        for plane in planes:
            cleanup.callback(plane.stop)
            plane.start_api()
            plane.start_controllers()
        session = Session(Client(planes[0]), Client(planes[1]), results, only)
        copy_default_classes(session)
        for name, part in parts.items():
            began = time.monotonic()
            part(session)
            if not only and not (results / f"{name}.jsonl").exists():
                raise RuntimeError(f"the part {name} has compared nothing; check its input files")
            print(f"{name} took {time.monotonic() - began:.0f} s", flush=True)
        for plane in planes:
            plane.check_alive()


def main() -> bool:
    arguments = parse_arguments()
    parts = {name: part for name, part in PARTS.items() if name in arguments.parts}
    is_complete = parts == PARTS and not arguments.only
    if arguments.manifests:
        parts["manifests"] = lambda session: documents.run(session, "manifests", arguments.manifests)
    results = arguments.results
    results.mkdir(parents=True, exist_ok=True)
    for part in report.PARTS:
        (results / f"{part}.jsonl").unlink(missing_ok=True)

    for ending in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(ending) != signal.SIG_IGN:
            signal.signal(ending, signal.default_int_handler)
    os.environ.setdefault("GOGC", "400")  # Upstream answers faster with fewer collections.
    apart = [{name: parts.pop(name)} for name in APART if name in parts]
    for group in filter(None, [parts, *apart]):
        run_on_new_clusters(group, results, arguments.only)
    if "swap" in arguments.parts:
        swap.run(results, arguments.only)
    return report.judge(results, is_complete)


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except (RuntimeError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
