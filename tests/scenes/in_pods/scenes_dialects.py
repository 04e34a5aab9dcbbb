"""Peers that bend HTTP/1 in ways that common programs accept."""

import gzip
import http.client
from functools import partial

from .scene import Peer, Server, curl, scene
from .wire import GET, PATIENCE, outcome, require, response

OK = b"HTTP/1.1 200 OK\r\n"


def chunked(body: bytes) -> bytes:
    return b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)


def replies(reply: bytes, peer: Peer) -> None:
    while True:
        peer.head()
        peer.send(reply)


def replies_and_closes(reply: bytes, peer: Peer) -> None:
    peer.head()
    peer.send(reply)


def fetch_twice(server: Server) -> str:
    """The second request shows that the first response has left the connection in order."""
    return curl("--tr-encoding", "--write-out", " %{http_code};", server.url, server.url)


RESPONSES = {
    "bare_lf": partial(replies, b"HTTP/1.1 200 OK\nContent-Length: 5\n\nhello"),
    "stray_crlf": partial(replies, response(b"hello") + b"\r\n"),
    "gzip_chunked": partial(replies, OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n" + chunked(gzip.compress(b"hello"))),
    "identity": partial(replies_and_closes, OK + b"Transfer-Encoding: identity\r\nConnection: close\r\n\r\nhello"),
    "chunked_http_1_0": partial(replies_and_closes, b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + chunked(b"hello")),
}
for dialect, script in RESPONSES.items():
    scene(script, "exit 0: hello 200;hello 200;", name=f"response_{dialect}")(fetch_twice)


@scene(partial(replies, OK + b"X-Folded: one\r\n two\r\nContent-Length: 5\r\n\r\nhello"), "200 one two hello")
def response_folded_header(server: Server) -> str:
    client = http.client.HTTPConnection(server.host, server.port, timeout=PATIENCE)
    client.request("GET", "/")
    answer = client.getresponse()
    return " ".join([str(answer.status), *answer.getheader("X-Folded", "").split(), answer.read().decode()])


ICY = b"ICY 200 OK\r\nicy-name:  Radio\r\n\r\n\xff\xfbmusic"


def radio(peer: Peer) -> None:
    peer.head()
    peer.send(ICY)
    peer.send(peer.read(5))


@scene(radio, "unchanged, closed", quick=True)
def response_icy(server: Server) -> str:
    connection = server.connect()
    connection.send(GET)
    if (start := connection.read(12)) != ICY[:12]:
        return start.decode()
    # The rest of the connection is not HTTP in either direction.
    connection.send(b"\x00next")
    end = connection.end()
    return f"{'unchanged' if start + connection.unread == ICY + bytes(1) + b'next' else 'changed'}, {end}"


@scene("nginx", "answered by the same pod")
def request_bare_lf(server: Server) -> str:
    return outcome(lambda: server.answerer(server.connect().ask(b"GET / HTTP/1.1\nHost: scene\n\n")))


def mirrors(peer: Peer) -> None:
    peer.send(response(peer.head().encode()))


@scene(mirrors, "exit 0: GET /my file.txt HTTP/1.1")
def request_spaces_in_target(server: Server) -> str:
    return curl("--request-target", "/my file.txt", server.url).split("\r\n")[0]


@scene(mirrors, "GET / HTTP/1.1 Host: scene X-Folded: one two")
def request_folded_header(server: Server) -> str:
    request = b"GET / HTTP/1.1\r\nHost: scene\r\nX-Folded: one\r\n two\r\n\r\n"
    return outcome(lambda: " ".join(server.connect().ask(request).split()))


def answers_early(peer: Peer) -> str:
    peer.head()
    peer.send(response(b"accepted"))
    return outcome(lambda: peer.read(11).decode())


@scene(answers_early, "first, last")
def response_before_upload_ends(server: Server) -> str:
    connection = server.connect()
    require("accepted", connection.ask(b"POST / HTTP/1.1\r\nHost: scene\r\nContent-Length: 11\r\n\r\nfirst,"))
    connection.send(b" last")
    return server.report()
