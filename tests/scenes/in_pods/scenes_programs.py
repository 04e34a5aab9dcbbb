"""Ordinary work with real programs."""

import os

from .psql import Psql
from .scene import Server, curl, run, scene
from .wire import PATIENCE, require


@scene("nginx", "exit 0: 201, same bytes by HTTP/1.1, same bytes by HTTP/2, too large: exit 0: 413")
def nginx_files(server: Server) -> str:
    path, content = f"files/{os.urandom(8).hex()}", os.urandom(2_000_000).hex()
    put = ("--request", "PUT", "--data-binary", "@-", "--output", "/dev/null", "--write-out", "%{http_code}", server.url + path)
    seen = [curl(*put, given=content.encode())]
    for version, arguments in {
        "HTTP/1.1": [server.url + path],
        "HTTP/2": ["--http2-prior-knowledge", f"http://{server.host}:8081/{path}"],
    }.items():
        fetched = curl(*arguments)
        seen.append(f"{'same bytes' if fetched == f'exit 0: {content}' else fetched[:30]} by {version}")
    # curl sends `Expect: 100-continue`, and nginx refuses without reading the body.
    seen.append(f"too large: {curl('--expect100-timeout', str(PATIENCE), *put, given=bytes(9_000_000))}")
    return ", ".join(seen)


@scene("postgres", "200000 rows, then terminated by the server")
def postgres_session(server: Server) -> str:
    session = Psql(server)
    rows = session.query("copy (select generate_series(1, 200000)) to stdout").split()
    return f"{len(rows)} rows, then {session.query('select pg_terminate_backend(pg_backend_pid())')}"


@scene("redis", "errors: 0, replies: 10000; inline: $5 10000 +OK")
def redis_pipeline_and_inline(server: Server) -> str:
    key = f"/{os.urandom(8).hex()}"
    piped = run("redis-cli", "-h", server.host, "-p", str(server.port), "--pipe", given=f"INCR {key}\r\n".encode() * 10_000)
    # This command begins like an HTTP request.
    inline = run("nc.openbsd", server.host, str(server.port), given=f"GET {key}\r\nQUIT\r\n".encode())
    return f"{piped.stdout.decode().splitlines()[-1]}; inline: {' '.join(inline.stdout.decode().split())}"


@scene("grpc", r"NOT_FOUND '100% gone' b'\\x00\\xff'; stream: OK; unanswered: DEADLINE_EXCEEDED")
def grpc_calls(server: Server) -> str:
    from .with_grpc import Client, Echo

    client = Client(server)
    stream = Echo(client)
    for message in ("small", "large" * 400_000):
        require(message, stream.say(message))
    return f"{client.refusal()}; stream: {stream.finish()}; unanswered: {Echo(client, seconds=1).listen()}"


@scene("websocket", "echoed, echoed, close code 4000")
def websocket_messages(server: Server) -> str:
    from .with_websockets import Client

    client = Client(server)
    seen = [client.echoes("hello"), client.echoes(os.urandom(500_000))]
    client.wait(client.wait(client.socket.ping()))
    client.wait(client.socket.close(4000))
    return ", ".join([*seen, client.close_code()])
