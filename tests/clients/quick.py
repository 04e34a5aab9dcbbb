"""The Python driver's steps for CI: a few rounds in the cluster of KUBECONFIG, with files in the current directory."""

import faulthandler
import sys
import time
from pathlib import Path

from steps import STEPS, pods, write_source
from with_python import core, play

ROUNDS = 3


def allow_time() -> None:
    """Ends a hang with a traceback, after the seconds of the first argument."""
    faulthandler.dump_traceback_later(int(sys.argv[1]), exit=True)


write_source(Path.cwd())
for pod in pods(Path.cwd()):
    core.create_namespaced_pod("default", pod)
allow_time()
for name in ("counter", "box"):
    while (status := core.read_namespaced_pod(name, "default").status).phase != "Succeeded":
        if any(container.ready for container in status.container_statuses or []):
            break
        time.sleep(0.1)
for step, details in STEPS.items():
    for number in range(ROUNDS):
        allow_time()
        name = f"{step}-{number}"
        print(name, file=sys.stderr)
        Path(name).mkdir()
        play(step, name, details.script)
        while not details.is_met_by(Path(name, "data")):
            time.sleep(0.02)
print("done")
