"""A server and a client of the library websockets. Only the pods have it, so scenes import this module late."""

import asyncio
import signal
from collections.abc import Awaitable
from typing import Any

import websockets

from .scene import PROGRAM_PORT, Server
from .wire import PATIENCE


class Client:
    def __init__(self, server: Server) -> None:
        async def connect() -> Any:
            url = f"ws://{server.host}:{server.port}/"
            return await websockets.connect(url, open_timeout=PATIENCE, close_timeout=PATIENCE, ping_interval=None)

        self.loop = asyncio.new_event_loop()
        self.socket = self.wait(connect())

    def wait(self, step: Awaitable[Any]) -> Any:
        return self.loop.run_until_complete(asyncio.wait_for(step, 2 * PATIENCE))

    def echoes(self, message: str | bytes) -> str:
        self.wait(self.socket.send(message))
        return "echoed" if self.wait(self.socket.recv()) == message else "changed"

    def close_code(self) -> str:
        self.wait(self.socket.wait_closed())
        return f"close code {self.socket.close_code}"


async def echo(socket: Any) -> None:
    async for message in socket:
        await socket.send(message)


async def serve() -> None:
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    async with websockets.serve(echo, "0.0.0.0", PROGRAM_PORT, ping_interval=None, close_timeout=2):
        await stopping.wait()


if __name__ == "__main__":
    asyncio.run(serve())
