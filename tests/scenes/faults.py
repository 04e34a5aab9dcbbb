"""A partition or power cut that all scenes of a phase share."""

import threading
import time

from harness.lab import Lab

# Faults strike the servers' node, so that the test keeps its way to the clients.
CLIENT_NODE, SERVER_NODE = "node-1", "node-2"
PARTITION_SECONDS = 10


class Fault:
    """Strikes when each player has asked for it or has ended."""

    def __init__(self, lab: Lab, kind: str, players: int) -> None:
        self.lab, self.kind, self.players = lab, kind, players
        self.arrivals = threading.Semaphore(0)
        self.struck, self.healed = threading.Event(), threading.Event()

    def strike(self) -> None:
        for _ in range(self.players):
            self.arrivals.acquire()
        if self.kind == "power cut":
            self.lab.lab("kill", "--power", SERVER_NODE)
            self.struck.set()
            return
        self.lab.lab("partition", SERVER_NODE)
        self.struck.set()
        time.sleep(PARTITION_SECONDS)
        self.lab.lab("heal")
        self.healed.set()

    def wait(self, event: threading.Event) -> None:
        """Waits for `struck` or `healed`, unless the run is interrupted."""
        while not event.wait(0.5):
            if self.lab.is_closed:
                raise RuntimeError("the lab is closed")
