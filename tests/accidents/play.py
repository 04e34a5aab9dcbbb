"""Plays a user who has accidents on three machines, by seed. README.md describes the suite."""

import argparse
import os
import random
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from accidents import ACCIDENTS
from cluster import Cluster
from machines import Machine, Room, each, eventually, note, remove_cgroups
from slips import EVENTS, SLIPS, founders_image
from user import User

Step = Callable[[Cluster, User], None]
STEPS: dict[str, Step] = {step.__name__: step for step in ACCIDENTS + SLIPS + EVENTS}


def plan(seed: int, only: list[str]) -> list[Step]:
    """An accident, a slip and an event. Any thirteen consecutive seeds have all steps."""
    steps = [kind[seed % len(kind)] for kind in (ACCIDENTS, SLIPS, EVENTS)]
    dice = random.Random(seed)
    # From seed 10 on, a further accident or slip varies the combinations.
    if seed >= 10:
        steps.append(dice.choice([step for step in ACCIDENTS + SLIPS if step not in steps]))
    dice.shuffle(steps)
    # The founder's image belongs to the first group, at its first addresses.
    return sorted([STEPS[name] for name in only] or steps, key=lambda step: step is not founders_image)


def play(room: Room, seed: int, steps: list[Step]) -> None:
    cluster, with_image = Cluster(room), founders_image in steps
    try:
        each(room.machines, Machine.renew)
        cluster.found(random.Random(seed).choice(room.machines[with_image:]), with_image)
        cluster.check()
        for step in steps:
            note(f"== {step.__name__}: {step.__doc__}")
            # Each step has its own dice, so that it makes the same choices under ONLY.
            step(cluster, User(cluster, random.Random(f"{seed} {step.__name__}")))
            cluster.check()
        note("== every backup restores")
        cluster.back_up(random.Random(seed).choice(room.machines))
        cluster.check_backups()
    except AssertionError:
        for machine in filter(lambda it: it.process, room.machines):
            state = "skiff status; skiffctl get nodes,pods,pvc -o wide; skiffctl get events --field-selector type=Warning"
            note(f"{machine} after the failure:\n{machine.run(state, limit=5).text}")
        raise
    finally:
        each(room.machines, Machine.cut_power)
    for journal in room.results.glob("*.journal"):
        assert "panicked" not in journal.read_text(), f"{journal} has a panic"


def run_apart(options: argparse.Namespace, seed: int) -> bool:
    """Runs one seed in namespaces of its own, and reports the result."""
    results, cgroup, began = options.results / str(seed), f"skiff-accidents-{os.getpid()}-{seed}", time.monotonic()
    results.mkdir(parents=True, exist_ok=True)
    for journal in results.glob("*.journal"):
        journal.unlink()
    print(f"seed {seed}: {','.join(step.__name__ for step in plan(seed, options.only))}; log in {results}/log", flush=True)
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    with (results / "log").open("w") as log:
        words = [*unshare, sys.executable, "-B", *sys.argv, "--seed", str(seed), "--cgroup", cgroup]
        failed = subprocess.run(words, stdout=log, stderr=log, check=False).returncode
    eventually("the machines' end", lambda: remove_cgroups(f"{cgroup}-*") or True)
    reason = (results / "log").read_text().rpartition("FAILED")[2][-2000:].rstrip() if failed else ""
    print(f"seed {seed} {'FAILED' if failed else 'passed'} after {time.monotonic() - began:.0f} s{reason}", flush=True)
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    for flag in ["--skiff", "--released", "--image", "--results"]:
        parser.add_argument(flag, type=lambda text: Path(text).resolve(), required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(10, 1_000_000))
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--only", type=lambda text: text.split(","), default=[])
    parser.add_argument("--cgroup", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.only) - STEPS.keys():
        parser.error(f"there is no step {min(unknown)}; choose among {', '.join(STEPS)}")
    if os.geteuid():
        parser.error("run as root: machines need namespaces and mounts")
    if not options.cgroup:
        with ThreadPoolExecutor(options.jobs) as pool:
            passed = list(pool.map(lambda seed: run_apart(options, seed), range(options.seed, options.seed + options.seeds)))
        return int(not all(passed))
    assert os.getpid() == 1, "a seed needs its own namespaces; omit --cgroup"
    # The kernel ends the machines with this process. A power cut would wait for ever for the interrupted command.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os._exit(1))
    room = Room(options.image, options.skiff, options.released, options.results / str(options.seed), options.cgroup)
    try:
        play(room, options.seed, plan(options.seed, options.only))
    except AssertionError as error:
        traceback.print_exc()
        note(f"FAILED: {error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
