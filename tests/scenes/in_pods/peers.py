"""Scripted servers that several scenes use."""

import socket

from .scene import Peer
from .wire import response


def answer_with_name(peer: Peer) -> None:
    peer.head()
    peer.send(response(socket.gethostname().encode()))


def web(peer: Peer) -> None:
    """Answers each request with the pod's name, and has no idle time-out."""
    peer.socket.settimeout(None)
    while True:
        answer_with_name(peer)
