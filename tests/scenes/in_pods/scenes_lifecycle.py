"""Open connections through a rollout, a scale to zero, a crash and a failed readiness probe."""

import os

from .peers import web
from .psql import Psql
from .scene import HEADLESS, OUTSIDER, SERVICE, Peer, Server, scene
from .wire import POST, eventually, outcome, require

SAME_POD, NEW_POD = "answered by the same pod", "answered by the new pod"


def new_connection(server: Server) -> str:
    """Waits for a refusal, because the node's rules follow the API with a delay."""

    def connect() -> str:
        server.connect().socket.close()
        return "accepted"

    return eventually("refused", connect)


@scene(web, "closed", pod="own", quick=True)
def rollout_http(server: Server) -> str:
    connection = server.kept()
    server.roll_out()
    return server.reuse(connection)


@scene("nginx", "GOAWAY", port=8081, pod="own")
def rollout_nginx_http2(server: Server) -> str:
    connection = server.kept_http2()
    server.roll_out()
    return server.reuse(connection)


@scene("grpc", NEW_POD, pod="own")
def rollout_grpc(server: Server) -> str:
    from .with_grpc import Client

    client = Client(server)
    require(SAME_POD, client.ask())
    server.roll_out()
    return eventually(NEW_POD, client.ask)


@scene("websocket", "close code 1001", routes=(SERVICE, OUTSIDER), pod="own")
def rollout_websocket(server: Server) -> str:
    from .with_websockets import Client

    client = Client(server)
    require("echoed", client.echoes("hello"))
    server.roll_out()
    return client.close_code()


@scene("postgres", "terminated by the server", routes=(SERVICE,), pod="own")
def rollout_postgres(server: Server) -> str:
    session = Psql(server)
    require("1", session.query("select 1"))
    server.roll_out()
    return session.query("select 2")


@scene(web, "closed, then refused", routes=(SERVICE, OUTSIDER), pod="own", quick=True)
def scale_to_zero_http(server: Server) -> str:
    connection = server.kept()
    server.change("scale to zero")
    return f"{connection.end()}, then {new_connection(server)}"


@scene("nginx", "GOAWAY, then refused", routes=(SERVICE, OUTSIDER), port=8081, pod="own")
def scale_to_zero_nginx_http2(server: Server) -> str:
    connection = server.kept_http2()
    server.change("scale to zero")
    return f"{connection.end()}, then {new_connection(server)}"


@scene("nginx", "closed", pod="own")
def crash_nginx_idle(server: Server) -> str:
    connection = server.kept()
    server.crash()
    return server.reuse(connection)


def crashes(peer: Peer) -> None:
    peer.head()
    os._exit(1)


@scene(crashes, "closed", pod="own")
def crash_within_request(server: Server) -> str:
    connection = server.connect()
    seen = outcome(lambda: connection.ask(POST))
    server.change("await restart")
    return seen


@scene("grpc", f"UNAVAILABLE, then {SAME_POD}", routes=(SERVICE, HEADLESS), pod="own")
def crash_grpc_stream(server: Server) -> str:
    from .with_grpc import Client, Echo

    client = Client(server)
    stream = Echo(client)
    require("hello", stream.say("hello"))
    server.crash()
    return f"{stream.listen()}, then {eventually(SAME_POD, client.ask)}"


@scene("redis", "closed", routes=(SERVICE, OUTSIDER), pod="own")
def crash_redis_subscriber(server: Server) -> str:
    connection = server.connect()
    connection.send(b"SUBSCRIBE news\r\n")
    connection.read_until(b":1\r\n")
    server.crash()
    return connection.end()


@scene(web, f"new: refused; kept: {SAME_POD}", routes=(SERVICE, OUTSIDER), pod="own")
def only_pod_turns_unready(server: Server) -> str:
    connection = server.kept()
    server.control("unready")
    server.change("await unready")
    return f"new: {new_connection(server)}; kept: {server.reuse(connection)}"
