"""What the HTTP servers of the tests have in common."""

from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler


class Handler(BaseHTTPRequestHandler):
    """The base of the fake servers' HTTP handlers. It reads plain and chunked requests, and logs nothing."""

    def body(self) -> bytes:
        """Reads the whole request body, with or without chunked transfer encoding."""
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        data = b""
        while size := int(self.rfile.readline(), 16):
            data += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return data

    def send(self, status: int, body: bytes, headers: Mapping[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass
