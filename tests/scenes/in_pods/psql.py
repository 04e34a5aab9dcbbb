"""A session of psql that stays open between queries."""

import socket
import subprocess

from .scene import Server
from .wire import PATIENCE, Connection, outcome

# The first of these texts in psql's output gives the observation.
FAILURES = {
    "terminating connection due to administrator command": "terminated by the server",
    "Connection timed out": "timed out",
    "No route to host": "timed out",
    # libpq says this for both a close and a reset.
    "server closed the connection unexpectedly": "closed or reset",
}


class Psql:
    def __init__(self, server: Server, settings: str = "") -> None:
        ours, theirs = socket.socketpair()
        target = f"host={server.host} port={server.port} user=postgres {settings}"
        with theirs:
            end = theirs.fileno()
            self.process = subprocess.Popen(["psql", "-XAtq", target], stdin=end, stdout=end, stderr=end)
        self.terminal = Connection(ours)

    def query(self, text: str, seconds: float = PATIENCE) -> str:
        self.begin(text)
        return self.result(seconds)

    def begin(self, text: str) -> None:
        self.terminal.send(f"{text};\n\\echo DONE\n".encode())

    def result(self, seconds: float) -> str:
        self.terminal.socket.settimeout(seconds)
        result = outcome(lambda: self.terminal.read_until(b"DONE\n").decode().strip())
        said = result + self.terminal.unread.decode()
        return next((word for failure, word in FAILURES.items() if failure in said), result)
