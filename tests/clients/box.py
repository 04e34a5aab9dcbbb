"""The server behind port-forward. The line `get` fetches the source; any other names the directory for an upload."""

from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer


class Handler(StreamRequestHandler):
    def handle(self) -> None:
        word = self.rfile.readline().decode().strip()
        if word == "get":
            self.wfile.write(Path("/files/source/data").read_bytes())
        elif word:
            # The file appears only if the stream's end arrives too.
            Path("/files", word, "data").write_bytes(self.rfile.read())


ThreadingTCPServer(("", 9000), Handler).serve_forever()
