"""Peers that are slow, briefly unreachable, or gone. Only the last kind may lose its connections."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

from .peers import web
from .psql import Psql
from .scene import HEADLESS, Peer, Server, scene
from .wire import GET, PATIENCE, POST, Connection, outcome, require, response

# The pause exceeds the 42 s after which the mesh gives up a silent peer. The bulk exceeds the
# buffers of three TCP connections and two hops.
PAUSE, BULK_MIB = 45, 64
# The mesh resets the connections of a dead node within about 70 s.
NOTICED = 55 + PATIENCE
# Bytes that make a connection opaque.
OPAQUE = b"\x00\r\n\r\n"


def send_bulk(connection: Connection, head: bytes) -> str:
    connection.socket.settimeout(PAUSE + 2 * PATIENCE)
    connection.send(head)
    began = time.monotonic()
    for _ in range(BULK_MIB):
        connection.send(bytes(1 << 20))
    return "blocked" if time.monotonic() - began > PAUSE / 2 else "never blocked"


def read_bulk_late(connection: Connection) -> str:
    connection.head()
    time.sleep(PAUSE)
    connection.skip(BULK_MIB << 20)
    return "complete"


def sends_bulk(head: bytes, peer: Peer) -> str:
    peer.head()
    return outcome(lambda: send_bulk(peer, head))


def slow_client(request: bytes, server: Server) -> str:
    connection = server.connect()
    connection.send(request)
    return f"reader: {outcome(lambda: read_bulk_late(connection))}, writer: {server.report()}"


def reads_late(peer: Peer) -> None:
    peer.send(response(read_bulk_late(peer).encode()))


def slow_server(head: bytes, server: Server) -> str:
    connection = server.connect()
    writer = outcome(lambda: send_bulk(connection, head))
    return f"reader: {outcome(connection.body)}, writer: {writer}"


LENGTH = b"Content-Length: %d\r\n\r\n" % (BULK_MIB << 20)
for protocol, request, download, upload in (
    ("http", GET, b"HTTP/1.1 200 OK\r\n" + LENGTH, b"POST / HTTP/1.1\r\nHost: scene\r\n" + LENGTH),
    ("tcp", OPAQUE, OPAQUE, OPAQUE),
):
    slow = partial(scene, expects="reader: complete, writer: blocked", phase="slow")
    slow(partial(sends_bulk, download), name=f"slow_client_{protocol}")(partial(slow_client, request))
    slow(reads_late, name=f"slow_server_{protocol}")(partial(slow_server, upload))


@scene(web, "busy: answered by the same pod, idle: answered by the same pod", phase="partition")
def partition_http(server: Server) -> str:
    busy, idle = server.kept(), server.kept()
    server.change("partition")
    during = outcome(lambda: server.answerer(busy.ask(POST)))
    server.change("await healing")
    return f"busy: {during}, idle: {outcome(lambda: server.answerer(idle.ask(POST)))}"


@scene("postgres", "kept", phase="partition")
def partition_postgres(server: Server) -> str:
    session = Psql(server)
    require("", session.query("begin; create temporary table notes as select 'kept'"))
    server.change("partition")
    return session.query("table notes", 2 * PATIENCE)


@scene("grpc", "during, OK", phase="partition")
def partition_grpc_stream(server: Server) -> str:
    from .with_grpc import Client, Echo

    stream = Echo(Client(server), seconds=8 * PATIENCE)
    require("before", stream.say("before"))
    server.change("partition")
    return f"{stream.say('during')}, {stream.finish()}"


@scene("postgres", "timed out", phase="power cut")
def power_cut_postgres_query(server: Server) -> str:
    session = Psql(server, "tcp_user_timeout=5000 keepalives_idle=2 keepalives_interval=1")
    require("1", session.query("select 1"))
    # psql must already be waiting for an answer. If the connection times out while psql is idle,
    # libpq reports the next query's failure as a closed connection.
    session.begin("select pg_sleep(3600)")
    server.change("power cut")
    return session.result(NOTICED)


@scene("redis", "timed out", phase="power cut")
def power_cut_redis_subscriber(server: Server) -> str:
    connection = server.connect()
    connection.send(b"SUBSCRIBE news\r\n")
    connection.read_until(b":1\r\n")
    connection.give_up_after_5_s()
    server.change("power cut")
    return connection.end(NOTICED)


def holds_a_request(peer: Peer) -> None:
    peer.head()
    peer.send(b"HTTP/1.1 103 Early Hints\r\n\r\n")
    peer.end(8 * PATIENCE)


@scene(holds_a_request, "timed out", phase="power cut")
def power_cut_http_request(server: Server) -> str:
    connection = server.connect()
    connection.send(POST)
    require("103", connection.head().split()[1])
    connection.give_up_after_5_s()
    server.change("power cut")
    connection.socket.settimeout(NOTICED)
    return outcome(connection.body)


@scene("grpc", "UNAVAILABLE", phase="power cut")
def power_cut_grpc_stream(server: Server) -> str:
    from .with_grpc import Client, Echo

    stream = Echo(Client(server, pings=True), seconds=8 * PATIENCE)
    require("before", stream.say("before"))
    server.change("power cut")
    end = ThreadPoolExecutor().submit(stream.listen)
    return end.result() if wait([end], NOTICED).done else "silent"


def calls_back(peer: Peer) -> None:
    address, port = peer.read_until(b"\n")[1:].decode().split()
    connection = Connection(socket.create_connection((address, int(port)), PATIENCE))
    connection.send(OPAQUE)
    connection.end(8 * PATIENCE)


@scene(calls_back, "timed out", routes=(HEADLESS,), phase="power cut")
def power_cut_of_the_client(server: Server) -> str:
    """The roles are reversed: this pod accepts a connection from the node that loses power."""
    listener = socket.create_server(("", 0))
    listener.settimeout(PATIENCE)
    order = server.connect()
    order.send(f"!{order.socket.getsockname()[0]} {listener.getsockname()[1]}\n".encode())
    connection = Connection(listener.accept()[0])
    connection.head()
    connection.give_up_after_5_s()
    server.change("power cut")
    return connection.end(NOTICED)
