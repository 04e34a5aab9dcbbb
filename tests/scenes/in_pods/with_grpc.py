"""A server and clients of grpcio. Only the pods have that library, so scenes import this module late."""

import queue
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc

from .scene import PROGRAM_PORT, Server
from .wire import PATIENCE

OPTIONS = {
    # The defaults would wait for up to two minutes between attempts.
    "grpc.dns_min_time_between_resolutions_ms": 500,
    "grpc.initial_reconnect_backoff_ms": 200,
    "grpc.max_reconnect_backoff_ms": 1000,
}
PINGS = {"grpc.keepalive_time_ms": 2000, "grpc.keepalive_timeout_ms": 5000, "grpc.http2.max_pings_without_data": 0}


def status(action: Callable[[], str]) -> str:
    """Returns the action's result, or the name of its status."""
    try:
        return action()
    except grpc.RpcError as error:
        return str(error.code().name)


class Client:
    def __init__(self, server: Server, pings: bool = False) -> None:
        options = OPTIONS | (PINGS if pings else {})
        self.server = server
        self.channel = grpc.insecure_channel(f"{server.host}:{server.port}", list(options.items()))
        self.name = self.channel.unary_unary("/scene/Name")

    def ask(self) -> str:
        return status(lambda: self.server.answerer(self.name(b"", timeout=PATIENCE).decode()))

    def refusal(self) -> str:
        error = self.channel.unary_unary("/scene/Refuse").future(b"", timeout=PATIENCE).exception()
        return f"{error.code().name} {error.details()!r} {dict(error.trailing_metadata()).get('why-bin')!r}"


class Echo:
    """A stream in both directions."""

    def __init__(self, client: Client, seconds: float = 4 * PATIENCE) -> None:
        self.client = client
        self.requests: queue.Queue[bytes | None] = queue.Queue()
        self.call = client.channel.stream_stream("/scene/Echo")(iter(self.requests.get, None), timeout=seconds)

    def say(self, text: str) -> str:
        self.requests.put(text.encode())
        return self.listen()

    def listen(self) -> str:
        return status(lambda: next(self.call, b"OK").decode())

    def finish(self) -> str:
        self.requests.put(None)
        return self.listen()


def refuse(_: bytes, context: grpc.ServicerContext) -> None:
    context.set_trailing_metadata([("why-bin", b"\x00\xff")])
    context.abort(grpc.StatusCode.NOT_FOUND, "100% gone")


def echo(requests: Iterator[bytes], _: grpc.ServicerContext) -> Iterator[bytes]:
    yield from requests


def serve() -> None:
    methods = {
        "Name": grpc.unary_unary_rpc_method_handler(lambda *_: socket.gethostname().encode()),
        "Refuse": grpc.unary_unary_rpc_method_handler(refuse),
        "Echo": grpc.stream_stream_rpc_method_handler(echo),
    }
    handlers = [grpc.method_handlers_generic_handler("scene", methods)]
    server = grpc.server(ThreadPoolExecutor(32), handlers, options=[("grpc.http2.max_ping_strikes", 0)])
    server.add_insecure_port(f"0.0.0.0:{PROGRAM_PORT}")
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    server.start()
    while not stopping.wait(0.2):
        pass
    server.stop(grace=PATIENCE).wait()


if __name__ == "__main__":
    serve()
