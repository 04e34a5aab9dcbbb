"""Plays each scene without and with the mesh, and compares the observations."""

import argparse
import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from catalogue import CASES
from differences import DIFFERENCES
from faults import Fault
from lab import Lab
from scene import Case
from stage import Stage, server_of

REPOSITORY = Path(__file__).resolve().parents[2]
IMAGE, QUICK_IMAGE = "skiff-test/scenes:v1", "skiff-example/python:latest"
LISTED = {name: observation for cases in DIFFERENCES.values() for name, observation in cases.items()}
# Scenes mostly wait, so two cores carry this many.
SIDE_BY_SIDE = 16


def parse_arguments() -> argparse.Namespace:
    programs = Path(os.environ.get("TEST_BINARIES") or REPOSITORY / "target/release")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", type=re.compile, default="", help="a regular expression for SCENE/ROUTE")
    parser.add_argument("--quick", action="store_true", help="only the scenes of CI")
    parser.add_argument("--list", action="store_true", help="print the cases and their expectations")
    parser.add_argument("--skiff", type=Path, default=programs / "skiff", help="the program, with skiffctl beside it")
    parser.add_argument("--results", type=Path, default=REPOSITORY / "target/scenes", help="the directory for the lab and logs")
    return parser.parse_args()


def complaints(case: Case, plain: str, mesh: str) -> list[str]:
    expected, listed = case.scene.expects, LISTED.get(case.name)
    found = []
    if plain != expected:
        found.append(f"without the mesh: {plain!r}, expected {expected!r}")
    if listed is not None and mesh == expected:
        found.append(f"with the mesh: {mesh!r} no longer differs; remove it from differences.py")
    elif mesh != (listed or expected):
        found.append(f"with the mesh: {mesh!r}, expected {listed or expected!r}")
    return found


class Run:
    def __init__(self, lab: Lab, image: str) -> None:
        self.lab = lab
        self.stages = [Stage(lab, image, has_mesh) for has_mesh in (False, True)]
        self.began = time.monotonic()
        self.lock = threading.Lock()
        self.seen: dict[str, dict[bool, str]] = {}
        self.failures: dict[str, list[str]] = {}

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:6.1f}s  {text}", flush=True)

    def play_all(self, cases: list[Case]) -> None:
        def phase(name: str) -> list[Case]:
            return [case for case in cases if case.scene.phase == name]

        for stage in self.stages:
            stage.set_up(cases)
        for stage in self.stages:
            for app in {"client", "outsider", *(server_of(case) for case in cases if case.scene.pod == "shared")}:
                stage.await_pod(app)
        self.say("the lab and the shared pods are ready")
        for playing in self.start(phase("slow")) + self.start(phase("ordinary"), limit=SIDE_BY_SIDE):
            playing.result()
        for kind in ("partition", "power cut"):
            if players := phase(kind):
                self.lab.keep_mesh_logs()
                fault = Fault(self.lab, kind, len(players) * len(self.stages))
                started = self.start(players, fault)
                fault.strike()
                for playing in started:
                    playing.result()
        if self.failures:
            self.lab.keep_mesh_logs()

    def start(self, cases: list[Case], fault: Fault | None = None, limit: int = 1000) -> list[Future[None]]:
        pool = ThreadPoolExecutor(limit)
        return [pool.submit(self.play, case, stage, fault) for case in cases for stage in self.stages]

    def play(self, case: Case, stage: Stage, fault: Fault | None) -> None:
        observation = stage.observe(case, fault)
        with self.lock:
            seen = self.seen.setdefault(case.name, {})
            seen[stage.has_mesh] = observation
            if len(seen) < len(self.stages) or self.lab.is_closed:
                return
            if found := complaints(case, seen[False], seen[True]):
                self.failures[case.name] = found
                self.say(f"FAILED  {case.name}: {'; '.join(found)}")
            elif case.name in LISTED:
                self.say(f"listed  {case.name}: {seen[False]}; with the mesh: {seen[True]}")
            else:
                self.say(f"same    {case.name}: {observation}")


def check_setup(skiff: Path, image: str) -> None:
    for name, observation in LISTED.items():
        if name not in CASES or observation == CASES[name].scene.expects:
            sys.exit(f"error: differences.py lists {name}, which is no case or no difference")
    for program in (skiff, skiff.with_name("skiffctl")):
        if not os.access(program, os.X_OK):
            sys.exit(f"error: {program} is missing; run `make build`")
    if subprocess.run(["docker", "image", "inspect", image], capture_output=True, check=False).returncode:
        sys.exit(f"error: Docker has no image {image}; run `scripts/build-images --own-names --scenes`")


def main() -> int:
    arguments = parse_arguments()
    cases = [case for case in CASES.values() if arguments.only.search(case.name) and (case.scene.is_quick or not arguments.quick)]
    if not cases:
        sys.exit("error: no case matches; --list prints their names")
    if arguments.list:
        for case in cases:
            print(f"{case.name}: {case.scene.expects}" + (f"; with the mesh: {LISTED[case.name]}" if case.name in LISTED else ""))
        return 0
    image = QUICK_IMAGE if arguments.quick else IMAGE
    check_setup(arguments.skiff, image)

    lab = Lab(arguments.skiff.absolute(), arguments.results.resolve())
    run = Run(lab, image)
    try:
        lab.up()
        run.play_all(cases)
    finally:
        lab.close()
    for name, found in sorted(run.failures.items()):
        print(name, *found, sep="\n    ")
    run.say(f"{len(cases) - len(run.failures)} of {len(cases)} cases passed; the logs are in {lab.results}")
    return 1 if run.failures else 0


if __name__ == "__main__":
    sys.exit(main())
