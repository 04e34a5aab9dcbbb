"""Ports that are not open yet, or not any more."""

import contextlib
import socket

from .peers import web
from .scene import HEADLESS, ONE_TO_ONE, OUTSIDER, SERVICE, Server, run, scene
from .wire import PATIENCE, SLOWDOWN, eventually, outcome, require


def nc_z(host: str, port: int) -> str:
    done = run("nc.openbsd", "-vz", "-w", str(PATIENCE), host, str(port))
    if done.returncode == 0:
        return "open"
    return "refused" if b"Connection refused" in done.stderr else done.stderr.decode()


@scene(web, "refused, open, refused", routes=ONE_TO_ONE, pod="late")
def nc_follows_the_port(server: Server) -> str:
    before = nc_z(server.host, server.port)
    server.control("start")
    during = eventually("open", lambda: nc_z(server.host, server.port))
    server.control("unlisten")
    # A port may look open for a second after it has closed.
    after = eventually("refused", lambda: nc_z(server.host, server.port), 5 * SLOWDOWN)
    return f"{before}, {during}, {after}"


@scene("nginx", "refused", routes=(HEADLESS,))
def nc_to_closed_port_of_address(server: Server) -> str:
    address = socket.gethostbyname(server.host)
    require("open", nc_z(address, server.port))
    return nc_z(address, 1234)


@scene(web, "refused", routes=(SERVICE, OUTSIDER), pod="own")
def nc_without_ready_endpoints(server: Server) -> str:
    require("open", nc_z(server.host, server.port))
    server.control("unready")
    server.change("await unready")
    return eventually("refused", lambda: nc_z(server.host, server.port))


@scene(web, "refused, then answered by the same pod", pod="late")
def port_not_open_yet(server: Server) -> str:
    # A reset that follows the handshake at once may already fail `connect`.
    before = outcome(lambda: server.connect().end())
    server.control("start")
    return f"{before}, then {eventually('answered by the same pod', lambda: server.answerer(server.connect().ask()))}"


@scene("grpc", "answered by the same pod", pod="late")
def grpc_wait_for_ready(server: Server) -> str:
    import grpc

    from .with_grpc import Client, status

    client = Client(server)
    call = client.name.future(b"", wait_for_ready=True, timeout=3 * PATIENCE)
    # The call has this long to fail on the closed port.
    with contextlib.suppress(grpc.FutureTimeoutError):
        call.exception(timeout=3 * SLOWDOWN)
    server.control("start")
    return status(lambda: server.answerer(call.result().decode()))
