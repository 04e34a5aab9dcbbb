"""Plays one scene in a client pod: python3 -m scenes.client CASE HOST."""

import os
import sys

from .catalogue import CASES
from .scene import Server

case = CASES[sys.argv[1]]
observation = case.scene.play(Server(sys.argv[2], case.port))
print("saw", observation.encode("unicode_escape").decode(), flush=True)
# gRPC's threads could delay an ordinary exit.
os._exit(0)
