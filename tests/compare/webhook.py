"""An admission webhook on loopback that answers what the reviewed ConfigMap tells it to."""

import base64
import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from .values import Json

ENCODINGS = {
    "base64": lambda data: base64.b64encode(data).decode(),
    "lines": lambda data: base64.encodebytes(data).decode(),
    "numbers": list,
}


class Handler(BaseHTTPRequestHandler):
    """Reads `data.patch`, its `data.encoding`, and further members of the answer in `data.response`."""

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        orders = request["object"].get("data", {})
        response = {"uid": request["uid"], "allowed": True}
        if "patch" in orders:
            encode = ENCODINGS[orders.get("encoding", "base64")]
            response |= {"patchType": "JSONPatch", "patch": encode(orders["patch"].encode())}
        body = json.dumps(review | {"response": response | json.loads(orders.get("response", "{}"))}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def serving(pki: Path) -> Iterator[Json]:
    """Yields the `clientConfig` of the running webhook."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pki / "server.crt", pki / "server.key")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        authority = base64.b64encode((pki / "ca.crt").read_bytes()).decode()
        yield {"url": f"https://127.0.0.1:{server.server_port}/", "caBundle": authority}
        server.shutdown()
