"""A node's agent on loopback that answers every request with a given statistics summary."""

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness import commands

from .control_planes import NEW_KEY
from .values import Json


@contextmanager
def serving(data: Path, nodes: list[str], summary: Json) -> Iterator[int]:
    """Yields the port of the running agent. `data` is the directory that contains Skiff's data directory."""
    body = json.dumps(summary).encode()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls_settings(data, nodes).wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


def tls_settings(data: Path, nodes: list[str]) -> ssl.SSLContext:
    """Issues a certificate for the names of the nodes, with the certificate authority of the Skiff under test."""
    pki = data / "skiff/pki"
    certificate = data / "agent.crt"
    key = data / "agent.key"
    names = ",".join(f"DNS:{node}" for node in nodes)
    commands.run("openssl", "req", "-x509", *NEW_KEY, "-days", "2", "-subj", "/CN=agent", "-keyout", key, "-out", certificate,
                 "-CA", pki / "ca.crt", "-CAkey", pki / "ca.key",
                 "-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={names}")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    return tls
