"""Declares scenes, and gives them their view of the server.

A scene is a function that runs in a client pod. It reaches its server through the cluster's
network, and asks the test on the host for changes to the cluster through standard output.
"""

import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass

from .wire import PATIENCE, SLOWDOWN, Connection, Http2, eventually, outcome, require

# The routes to the server. The outsider is a pod that stays outside the mesh, and uses the Service.
SERVICE, HEADLESS, OUTSIDER = "service", "headless", "outsider"
ALL_ROUTES = (SERVICE, HEADLESS, OUTSIDER)
ONE_TO_ONE = (HEADLESS, OUTSIDER)

CONTROL_PORT, READINESS_PORT, PROGRAM_PORT, FIRST_PEER_PORT = 7000, 7001, 8080, 9000
# A connection that is expected to end within a second counts as open after this time.
STILL_OPEN = 10 * SLOWDOWN


class Peer(Connection):
    """The server's side of a connection to a scripted peer."""

    def __init__(self, stream: socket.socket, cue: threading.Event) -> None:
        super().__init__(stream)
        self.cue = cue


# Serves one connection. The scene can fetch its result with `Server.report`.
Script = Callable[[Peer], str | None]


class Server:
    """The scene's handle on its server, by one route."""

    def __init__(self, host: str, port: int) -> None:
        self.host, self.port = host, port
        self.url = f"http://{host}:{port}/"
        self.first_pod = self.change("find pod")
        self.await_route(self.first_pod)

    def connect(self, port: int | None = None) -> Connection:
        return Connection(socket.create_connection((self.host, port or self.port), PATIENCE))

    def control(self, command: str) -> str:
        """Sends a command to server.py."""
        connection = self.connect(CONTROL_PORT)
        with connection.socket:
            connection.socket.settimeout(2 * PATIENCE)
            connection.send(f"!{command} {self.port}\n".encode())
            return connection.read_until(b"\n").decode()

    def await_route(self, pod: str) -> None:
        """Waits until DNS, the node's rules and the mesh lead to the pod."""

        def name() -> str:
            with socket.create_connection((self.host, CONTROL_PORT), 2 * SLOWDOWN) as stream:
                stream.sendall(b"!name 0\n")
                return stream.makefile().readline().strip()

        require(pod, eventually(pod, name, 2 * PATIENCE))

    def change(self, action: str) -> str:
        """Has the test perform an action of stage.py, and waits for its end."""
        print("do", action, flush=True)
        answer = sys.stdin.readline()
        if not answer:
            sys.exit("the test has gone")
        return answer.strip()

    def roll_out(self) -> None:
        self.await_route(self.change("roll out"))

    def crash(self) -> None:
        """Kills the container, and waits for the next one."""
        self.control("crash")
        self.await_route(self.change("await restart"))

    def report(self) -> str:
        return self.control("report")

    def answerer(self, pod: str) -> str:
        if pod == self.first_pod:
            return "answered by the same pod"
        is_sibling = pod.split("-")[0] == self.first_pod.split("-")[0]
        return "answered by the new pod" if is_sibling else f"answered with {pod!r}"

    def kept(self) -> Connection:
        """Opens an HTTP/1 connection that has served one request."""
        connection = self.connect()
        require(self.first_pod, connection.ask())
        return connection

    def kept_http2(self) -> Http2:
        connection = Http2(self.connect())
        require(self.first_pod, connection.ask())
        return connection

    def reuse(self, connection: Connection | Http2) -> str:
        """Acts as a pool does: notices the end of an idle connection, or else sends a request."""
        end = connection.end(STILL_OPEN)
        return outcome(lambda: self.answerer(connection.ask())) if end == "silent" else end


def run(*command: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(command, input=given, capture_output=True, timeout=2 * PATIENCE, check=False)


def curl(*arguments: str, given: bytes = b"") -> str:
    done = run("curl", "--silent", "--max-time", str(PATIENCE), *arguments, given=given)
    return f"exit {done.returncode}: {done.stdout.decode(errors='replace')}".strip(": ")


Play = Callable[[Server], str]


@dataclass(frozen=True)
class Scene:
    name: str
    play: Play
    expects: str
    server: str | Script
    port: int
    pod: str
    phase: str
    is_quick: bool


@dataclass(frozen=True)
class Case:
    """A scene by one route."""

    scene: Scene
    route: str
    port: int

    @property
    def name(self) -> str:
        return f"{self.scene.name}/{self.route}"

    @property
    def program(self) -> str:
        return self.scene.server if isinstance(self.scene.server, str) else "peers"


CASES: dict[str, Case] = {}


def scene(
    server: str | Script,
    expects: str,
    *,
    routes: tuple[str, ...] = ALL_ROUTES,
    port: int = PROGRAM_PORT,
    pod: str = "shared",
    phase: str = "ordinary",
    quick: bool = False,
    name: str = "",
) -> Callable[[Play], Play]:
    """Declares a scene.

    server:  a program of server.py, or a script, which gets a port of its own for each route
    expects: the observation without the mesh
    pod:     "shared" with other scenes; "own"; or "late": its own, with no readiness probe, and
             closed until the command "start"
    phase:   "ordinary"; "slow", which begins first; "partition"; or "power cut"
    quick:   part of CI, where the image has only Python
    """

    def declare(play: Play) -> Play:
        declared = Scene(name or play.__name__, play, expects, server, port, pod, phase, quick)
        for route in routes:
            case = Case(declared, route, port if isinstance(server, str) else FIRST_PEER_PORT + len(CASES))
            assert case.name not in CASES, f"two scenes are named {declared.name}"
            CASES[case.name] = case
        return play

    return declare
