"""Closes, resets and time-outs of either side, while both pods go on running."""

from functools import partial

from .peers import answer_with_name
from .scene import ONE_TO_ONE, STILL_OPEN, Peer, Server, curl, run, scene
from .wire import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PATIENCE,
    PING,
    POST,
    PREFACE,
    Http2,
    outcome,
    require,
)

TIMEOUT = b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"


@scene("nginx", "closed", port=8082)
def nginx_idle_timeout(server: Server) -> str:
    return server.reuse(server.kept())


@scene("nginx", "GOAWAY", port=8083)
def nginx_idle_timeout_http2(server: Server) -> str:
    return server.reuse(server.kept_http2())


def times_out(peer: Peer) -> None:
    answer_with_name(peer)
    peer.socket.settimeout(2)
    try:
        while True:
            answer_with_name(peer)
    except TimeoutError:
        peer.send(TIMEOUT)


@scene(times_out, "status 408, closed")
def idle_408(server: Server) -> str:
    connection = server.kept()
    seen = server.reuse(connection)
    return f"{outcome(connection.body)}, {seen}" if connection.unread else seen


def resets_when_idle(peer: Peer) -> None:
    answer_with_name(peer)
    peer.cue.wait(PATIENCE)
    peer.reset()


@scene(resets_when_idle, "reset", routes=ONE_TO_ONE)
def server_resets_when_idle(server: Server) -> str:
    connection = server.kept()
    server.control("cue")
    return connection.end(STILL_OPEN)


def closes_unanswered(peer: Peer) -> None:
    peer.head()


@scene(closes_unanswered, "exit 52")
def close_before_response(server: Server) -> str:
    return curl("--data", "", server.url)


def resets_unanswered(peer: Peer) -> None:
    peer.head()
    peer.reset()


@scene(resets_unanswered, "reset", quick=True)
def reset_before_response(server: Server) -> str:
    connection = server.connect()
    return outcome(lambda: connection.ask(POST))


def breaks_off(fields: bytes, resets: bool, peer: Peer) -> None:
    peer.head()
    peer.send(b"HTTP/1.1 200 OK\r\n" + fields + b"\r\nhalf")
    peer.cue.wait(PATIENCE)
    if resets:
        peer.reset()


def end_within_response(server: Server) -> str:
    connection = server.connect()
    connection.send(POST)
    connection.read_until(b"half")
    server.control("cue")
    return connection.end()


LENGTH = b"Content-Length: 8\r\n"
scene(partial(breaks_off, LENGTH, False), "closed", name="close_within_response")(end_within_response)
scene(partial(breaks_off, LENGTH, True), "reset", name="reset_within_response")(end_within_response)
# A close would make this response look complete.
scene(partial(breaks_off, b"", True), "reset", name="reset_within_response_without_length")(end_within_response)


def reports_the_end(peer: Peer) -> str:
    answer_with_name(peer)
    return peer.end()


@scene(reports_the_end, "open, then closed", routes=ONE_TO_ONE, quick=True)
def client_closes(server: Server) -> str:
    connection = server.kept()
    # A pool between the two would have closed its connection meanwhile.
    require("silent", connection.end(2))
    before = server.control("peek")
    connection.socket.close()
    return f"{before}, then {server.report()}"


@scene(reports_the_end, "reset", routes=ONE_TO_ONE)
def client_resets(server: Server) -> str:
    server.kept().reset()
    return server.report()


def counts_until_half_close(peer: Peer) -> None:
    end = peer.end()
    peer.send(f"{len(peer.unread)} bytes, {end}".encode())


@scene(counts_until_half_close, "1000000 bytes, closed")
def nc_half_close(server: Server) -> str:
    return run("nc.openbsd", "-N", server.host, str(server.port), given=bytes(1_000_000)).stdout.decode()


def ignores_pings(peer: Peer) -> None:
    peer.read(len(PREFACE))
    connection = Http2(peer, preface=b"", answers_pings=False)
    while True:
        kind, _, stream, _ = connection.frame()
        if kind == HEADERS:
            connection.send(HEADERS, END_HEADERS, stream, b"\x88")
            connection.send(DATA, END_STREAM, stream, b"hello")


@scene(ignores_pings, "silent")
def http2_ping_to_deaf_server(server: Server) -> str:
    connection = Http2(server.connect())
    require("hello", connection.ask())
    connection.send(PING, 0, 0, b"anybody?")
    return connection.end(STILL_OPEN)
