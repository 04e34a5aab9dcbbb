"""Plays one seed: python -m accidents.play SEED RELEASED_PROGRAM CGROUP [STEP...]

test_accidents.py starts this program as process 1 of new namespaces, so that the machines end with it.
"""

import os
import random
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from harness.settings import SKIFF, TARGET

from .accidents import ACCIDENTS
from .cluster import Cluster
from .machines import Machine, Room, each, note
from .slips import EVENTS, SLIPS, founders_image
from .user import User

RESULTS = TARGET / "accidents"
IMAGE = RESULTS / "image"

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


def main(seed: str, released: str, cgroup: str, *only: str) -> None:
    assert os.getpid() == 1, "a seed needs namespaces of its own; run `scripts/pytest -m accidents`"
    # The kernel ends the machines with this process. A power cut would wait for ever for the interrupted command.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os._exit(1))
    room = Room(IMAGE, SKIFF.resolve(), Path(released).resolve(), RESULTS / seed, cgroup)
    play(room, int(seed), plan(int(seed), list(only)))


if __name__ == "__main__":
    main(*sys.argv[1:])
