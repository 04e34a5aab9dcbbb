"""TCP, HTTP/1 and HTTP/2 on a bare socket, with one word for each way in which a connection ends."""

import errno
import os
import socket
import struct
import time
from collections.abc import Callable

SLOWDOWN = int(os.environ.get("TEST_SLOWDOWN") or 1)
# The deadline of anything that is expected to happen, in seconds.
PATIENCE = 30 * SLOWDOWN

GET = b"GET / HTTP/1.1\r\nHost: scene\r\n\r\n"
# The mesh may repeat a GET whose connection breaks, but never a POST.
POST = b"POST / HTTP/1.1\r\nHost: scene\r\nContent-Length: 0\r\n\r\n"

WORDS = {
    None: "silent",  # the deadline of the test
    errno.ECONNREFUSED: "refused",
    errno.ECONNRESET: "reset",
    errno.EPIPE: "reset",
    errno.ETIMEDOUT: "timed out",
    # The kernel reports a time-out like this if ARP has failed meanwhile.
    errno.EHOSTUNREACH: "timed out",
}


class Ended(Exception):
    """An end of the conversation. The message is the observation."""


def outcome(action: Callable[[], str]) -> str:
    """Returns the action's result, or the word for its failure."""
    try:
        return action()
    except Ended as end:
        return str(end)
    except OSError as error:
        return WORDS.get(error.errno, str(error))


def eventually(wanted: str, action: Callable[[], str], seconds: float = PATIENCE) -> str:
    """Repeats the action until its outcome is the wanted one, and returns the last outcome."""
    deadline = time.monotonic() + seconds
    while (seen := outcome(action)) != wanted and time.monotonic() < deadline:
        time.sleep(0.2)
    return seen


def require(wanted: str, seen: str) -> None:
    """Checks a step that prepares the observation."""
    if seen != wanted:
        raise RuntimeError(f"{seen!r} instead of {wanted!r}")


def response(body: bytes, status: bytes = b"200 OK") -> bytes:
    return b"HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)


class Connection:
    def __init__(self, stream: socket.socket) -> None:
        self.socket = stream
        self.socket.settimeout(PATIENCE)
        self.unread = b""

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def receive(self) -> None:
        data = self.socket.recv(1 << 18)
        if not data:
            raise Ended("closed")
        self.unread += data

    def read(self, count: int) -> bytes:
        while len(self.unread) < count:
            self.receive()
        data, self.unread = self.unread[:count], self.unread[count:]
        return data

    def read_until(self, mark: bytes) -> bytes:
        while mark not in self.unread:
            self.receive()
        data, _, self.unread = self.unread.partition(mark)
        return data

    def skip(self, count: int) -> None:
        while count:
            count -= len(self.read(min(count, len(self.unread) or 1)))

    def end(self, seconds: float = PATIENCE) -> str:
        """Waits for the end, and names it. The bytes before it stay in `unread`."""

        def drain() -> str:
            while True:
                self.receive()

        self.socket.settimeout(seconds)
        word = outcome(drain)
        self.socket.settimeout(PATIENCE)
        return word

    def reset(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def give_up_after_5_s(self) -> None:
        """Sets keep-alives and a time-out for unacknowledged data, as clients of databases do."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 5000)

    def head(self) -> str:
        return self.read_until(b"\r\n\r\n").decode()

    def body(self) -> str:
        """Reads a response of known length. Another status than 200 is an observation."""
        status, *lines = self.head().lower().split("\r\n")
        if status.split()[1] != "200":
            raise Ended(f"status {status.split()[1]}")
        fields = dict(line.split(":", 1) for line in lines)
        return self.read(int(fields["content-length"])).decode()

    def ask(self, request: bytes = GET) -> str:
        self.send(request)
        return self.body()


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY = 0, 1, 3, 4, 6, 7
END_STREAM, ACK, END_HEADERS = 1, 1, 4


class Http2:
    """Frames of HTTP/2, for observations that libraries hide."""

    def __init__(self, connection: Connection, preface: bytes = PREFACE, answers_pings: bool = True) -> None:
        self.connection = connection
        self.answers_pings = answers_pings
        self.stream = -1
        connection.send(preface)
        self.send(SETTINGS, 0, 0)

    def send(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        self.connection.send(len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload)

    def frame(self) -> tuple[int, int, int, bytes]:
        head = self.connection.read(9)
        kind, flags, stream = struct.unpack(">BBI", head[3:])
        payload = self.connection.read(int.from_bytes(head[:3], "big"))
        if kind == GOAWAY:
            raise Ended("GOAWAY")
        if kind == SETTINGS and not flags:
            self.send(SETTINGS, ACK, 0)
        if kind == PING and not flags and self.answers_pings:
            self.send(PING, ACK, 0, payload)
        return kind, flags, stream, payload

    def ask(self) -> str:
        self.stream += 2
        # GET, http and / from HPACK's static table, then the authority.
        self.send(HEADERS, END_STREAM | END_HEADERS, self.stream, b"\x82\x86\x84\x01\x05scene")
        body = b""
        while True:
            kind, flags, _, payload = self.frame()
            if kind == RST_STREAM:
                raise Ended("RST_STREAM")
            if kind == DATA:
                body += payload
            if kind in (DATA, HEADERS) and flags & END_STREAM:
                return body.decode()

    def end(self, seconds: float = PATIENCE) -> str:
        """Waits for GOAWAY, the end of the connection, or the answer to a ping."""
        deadline = time.monotonic() + seconds

        def drain() -> str:
            while True:
                self.connection.socket.settimeout(max(deadline - time.monotonic(), 0.01))
                if self.frame()[:2] == (PING, ACK):
                    return "ping answered"

        word = outcome(drain)
        self.connection.socket.settimeout(PATIENCE)
        return word
