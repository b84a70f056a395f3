"""A worker's health probe over HTTP."""

from __future__ import annotations

import re
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler

from .._errors import invalid
from ._log import log

_REQUEST_SECONDS = 5


def address(given: object) -> tuple[str, int]:
    """Parses `[HOST:]PORT`. The default host is every IPv4 address, because Kubernetes probes a pod's own."""
    found = re.fullmatch(r"(?:\[?(.*?)\]?:)?(\d{1,5})", str(given))
    if not found or int(found[2]) > 65535:
        raise invalid(f"argument 'health': expected PORT or HOST:PORT, not {given!r}")
    return found[1] or "0.0.0.0", int(found[2])


@contextmanager
def serving(
    at: tuple[str, int] | None, liveness: Callable[[], str | None], is_ready: Callable[[], bool]
) -> Iterator[socket.socket | None]:
    """Answers probes during the block, and yields the listener. `liveness` returns a problem that needs a restart."""
    if at is None:
        yield None
        return
    family = socket.AF_INET6 if ":" in at[0] else socket.AF_INET

    def answer(path: str) -> tuple[int, str]:
        if path not in ("/health/live", "/health/ready"):
            return 404, "use /health/live or /health/ready"
        if problem := liveness():
            return 503, problem
        if path == "/health/ready" and not is_ready():
            return 503, "the worker is starting, stopping or not connected to the cluster"
        return 200, "ok"

    class Handler(BaseHTTPRequestHandler):
        timeout = _REQUEST_SECONDS

        def handle(self) -> None:
            with suppress(ConnectionError):
                super().handle()

        def do_GET(self) -> None:
            status, text = answer(self.path.partition("?")[0])
            body = f"{text}\n".encode()
            self.send_response(status)
            self.send_header("Content-Type", "text/plain; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET

        def log_message(self, format: str, *args: object) -> None: ...

    class Server(socketserver.ThreadingTCPServer):
        address_family = family
        allow_reuse_address = daemon_threads = True

    try:
        server = Server(at, Handler)
    except OSError as error:
        raise invalid(f"argument 'health': cannot listen on {at[0]}:{at[1]}: {error.strerror}") from None
    with server:
        threading.Thread(target=server.serve_forever, args=[0.1], name="restante-health", daemon=True).start()
        log.info("answering health probes on port %d", server.server_address[1])
        try:
            yield server.socket
        finally:
            server.shutdown()
