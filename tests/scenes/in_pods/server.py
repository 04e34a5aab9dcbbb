"""The first process of a server pod: python3 -m scenes.server PROGRAM now|late CASE...

Runs a real program, or the scripted peers of the cases. The control port takes commands
from scenes, and the readiness port is open while the pod is to be ready.
"""

import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial

from .catalogue import CASES
from .scene import CONTROL_PORT, PROGRAM_PORT, READINESS_PORT, Peer, Script
from .wire import PATIENCE, Connection, Ended, eventually, require

POSTGRES = f"""
initdb -D /tmp/db -U postgres --no-sync --auth trust >/dev/null
echo 'host all all all trust' >>/tmp/db/pg_hba.conf
exec postgres -D /tmp/db -h '*' -p {PROGRAM_PORT} -k /tmp -c fsync=off -c jit=off
"""
# Each program's script, and the signal of its orderly stop.
PROGRAMS = {
    "nginx": ("exec nginx -e stderr -c /scenes/nginx.conf", signal.SIGQUIT),
    "postgres": (POSTGRES, signal.SIGINT),
    "redis": (f"exec redis-server --port {PROGRAM_PORT} --save '' --protected-mode no", signal.SIGTERM),
    "grpc": ("exec python3 -m scenes.with_grpc", signal.SIGTERM),
    "websocket": ("exec python3 -m scenes.with_websockets", signal.SIGTERM),
}


def listen(port: int, serve: Callable[[socket.socket], None]) -> socket.socket:
    listener = socket.create_server(("", port))

    def serve_and_close(stream: socket.socket) -> None:
        with stream:
            try:
                serve(stream)
            except (Ended, OSError) as end:
                print(f"port {port}: {end}", flush=True)

    def accept() -> None:
        while True:
            try:
                stream, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=serve_and_close, args=(stream,), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener


def knock(port: int) -> str:
    socket.create_connection(("127.0.0.1", port)).close()
    return "open"


class Pod:
    def __init__(self, program: str, cases: list[str]) -> None:
        self.program, self.cases = program, [CASES[name] for name in cases]
        self.child: subprocess.Popen[bytes] | None = None
        self.listeners: dict[int, socket.socket] = {}
        self.cues = {case.port: threading.Event() for case in self.cases}
        self.reports: dict[int, queue.Queue[str]] = {port: queue.Queue() for port in self.cues}

    def start(self) -> None:
        if self.program in PROGRAMS:
            self.child = subprocess.Popen(["sh", "-ec", PROGRAMS[self.program][0]])
            require("open", eventually("open", partial(knock, PROGRAM_PORT), 4 * PATIENCE))
        if self.program == "postgres":
            # It listens before it accepts sessions.
            ready = ["pg_isready", "-q", "-h", "/tmp", "-p", str(PROGRAM_PORT), "-U", "postgres"]
            require("0", eventually("0", lambda: str(subprocess.call(ready))))
        for case in self.cases:
            if not isinstance(case.scene.server, str):
                self.listeners[case.port] = listen(case.port, partial(self.play, case.scene.server, case.port))
        self.listeners[READINESS_PORT] = listen(READINESS_PORT, lambda _: None)

    def play(self, script: Script, port: int, stream: socket.socket) -> None:
        if report := script(Peer(stream, self.cues[port])):
            self.reports[port].put(report)

    def obey(self, stream: socket.socket) -> None:
        connection = Connection(stream)
        command, port = connection.read_until(b"\n").decode().lstrip("!").split()
        answer = socket.gethostname()
        match command:
            case "start":
                self.start()
            case "unlisten":
                self.listeners[int(port)].shutdown(socket.SHUT_RDWR)
            case "unready":
                self.listeners[READINESS_PORT].shutdown(socket.SHUT_RDWR)
            case "cue":
                self.cues[int(port)].set()
            case "peek":
                answer = "open" if self.reports[int(port)].empty() else "ended"
            case "report":
                try:
                    answer = self.reports[int(port)].get(timeout=PATIENCE)
                except queue.Empty:
                    answer = "silent"
        connection.send(f"{answer}\n".encode())
        if command == "crash":
            connection.end()
            # The kernel kills all other processes of the container.
            os._exit(1)

    def stop(self) -> None:
        if self.child:
            self.child.send_signal(PROGRAMS[self.program][1])
            self.child.wait()
        os._exit(0)


def main() -> None:
    pod = Pod(sys.argv[1], sys.argv[3:])
    signal.signal(signal.SIGTERM, lambda *_: pod.stop())
    if sys.argv[2] == "now":
        pod.start()
    listen(CONTROL_PORT, pod.obey)
    # The signal may arrive in another thread, which would not interrupt an endless wait.
    while True:
        threading.Event().wait(0.2)


main()
