"""The shop's services; the argument selects one. None has TLS, retries or access rules."""

import json
import smtplib
import socketserver
import sys
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler

ROLE = sys.argv[1]
# Only the application knows which of its calls belong to a request, so it copies these headers.
PASSED_ON = ("traceparent", "tracestate", "x-tester")

Answer = tuple[int, str]


def log(line: str) -> None:
    # One write, so that the lines of threads do not mix.
    print(line + "\n", end="", flush=True)


class Web(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def frontend(self) -> Answer:
        if self.path == "/buy":
            return self.call("POST", "orders", "/orders")
        status, text = self.call("GET", "catalog", "/")
        return status, f"shop with {text}"

    def catalog(self) -> Answer:
        if self.path == "/slow":
            time.sleep(60)
        if self.path == "/stock" and ROLE == "catalog-v2":
            return 503, "catalog-v2 has a bug"
        return 200, ROLE

    def orders(self) -> Answer:
        if self.command == "GET":
            return 200, "all orders"
        with smtplib.SMTP("mail", local_hostname="orders") as mail:
            mail.sendmail("shop@shop.test", "jane@shop.test", "Thank you")
        return 200, "ordered and mailed"

    def collector(self) -> Answer:
        """Logs the spans of an OTLP request."""
        for group in json.loads(self.body)["resourceSpans"]:
            about = {it["key"]: it["value"] for it in group["resource"]["attributes"]}
            for span in (span for scope in group["scopeSpans"] for span in scope["spans"]):
                log(f"{span['traceId']} {about['service.name']['stringValue']} {span['name']}")
        return 200, "{}"

    def call(self, method: str, service: str, path: str) -> Answer:
        headers = {name: self.headers[name] for name in PASSED_ON if name in self.headers}
        connection = HTTPConnection(service)
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode().strip()

    def do_GET(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            if self.path == "/healthz":
                status, text = 200, "ok"
            elif self.path == "/headers":
                status, text = 200, ", ".join(self.headers.keys())
            else:
                status, text = getattr(self, ROLE.split("-")[0])()
        except OSError as error:
            status, text = 502, f"{ROLE}: {error}"
        page = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page)

    do_POST = do_GET

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        if self.path not in ("/healthz", "/v1/traces"):
            log(f"{self.client_address[0]} {self.requestline} {code}")


class Mail(socketserver.StreamRequestHandler):
    """Enough of SMTP to take a message. The server speaks first."""

    def handle(self) -> None:
        self.wfile.write(b"220 mail ready\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"QUIT"):
                self.wfile.write(b"221 bye\r\n")
                return
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 go on\r\n")
                while (text := self.rfile.readline()) not in (b".\r\n", b""):
                    log(text.decode().rstrip())
            self.wfile.write(b"250 ok\r\n")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128


if ROLE == "mail":
    Server(("", 2525), Mail).serve_forever()
else:
    Server(("", 8080), Web).serve_forever()
