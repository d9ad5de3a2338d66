"""An HTTP server on the rig's address, which records the notifications and heartbeats of hosts."""

import threading
import time
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ADDRESS = ("192.168.1.254", 8080)


@dataclass
class Received:
    path: str
    headers: dict[str, str]
    body: str
    status: int
    at: float = field(default_factory=time.monotonic)


class Receiver:
    """Requires `network.attach_rig()`. It exits with the rig."""

    def __init__(self) -> None:
        self.requests: list[Received] = []
        self.failing: set[str] = set()  # the paths that respond with status 503
        self.refused: dict[str, str] = {}  # for a path, the text in a body that gets status 400
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", "0"))).decode()
                status = 503 if self.path in receiver.failing else 200
                if self.path in receiver.refused and receiver.refused[self.path] in body:
                    status = 400
                receiver.requests.append(Received(self.path, dict(self.headers), body, status))
                self.send_response(status)
                self.end_headers()

            do_GET = do_HEAD = do_PUT = do_POST

            def log_message(self, *_: object) -> None:
                pass

        threading.Thread(target=ThreadingHTTPServer(ADDRESS, Handler).serve_forever, daemon=True).start()

    def to(self, path: str) -> list[Received]:
        return [request for request in self.requests if request.path == path]
