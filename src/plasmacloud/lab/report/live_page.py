"""An HTTP server for the report of a run in progress. Usage: ``python -m … ROOT PORT``.

It runs as a separate process at the lowest priority, because the lab is measuring at the same time.
"""

import atexit
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Final

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.report.partial import page_so_far
from plasmacloud.verify.files import UnreadableEvidence

HOST: Final = "127.0.0.1"
AGAIN_S: Final = 10
_SOON_S: Final = 2
_REST: Final = 5
"""After rendering the page, wait this multiple of the rendering time before rendering it again."""


class Page:
    """A cache of the most recently rendered page."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._text = ""
        self._next = 0.0

    def newest(self) -> str:
        """Return the current page, or an empty string if there is nothing to show yet."""
        began = time.monotonic()
        if began >= self._next:
            try:
                self._text = page_so_far(self._root)
            except UnreadableEvidence:
                return self._text
            now = time.monotonic()
            self._next = now + _REST * (now - began)
        return self._text


def make_server(root: Path, port: int) -> HTTPServer:
    """Return a server that is already listening. The caller runs its serve loop."""
    page = Page(root)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path != "/":
                self.send_error(404)
                return
            text = page.newest()
            body = (text or "The run is starting.").encode()
            self.send_response(200)
            self.send_header("Content-Type", "text/html; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Cache-Control", "no-store")
            self.send_header("Refresh", str(AGAIN_S if text else _SOON_S))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the access log."""

    return HTTPServer((HOST, port), Handler)


def start_live_page(root: Path) -> str:
    """Serve the report of the run in ``root`` until this process exits, and return its URL."""
    (port,) = free_ports(1, HOST)
    argv = [sys.executable, "-m", "plasmacloud.lab.report.live_page", str(root), str(port)]
    server = ManagedProcess("the live page", argv, log_path=Path(os.devnull))
    server.start()
    atexit.register(server.kill)
    return f"http://{HOST}:{port}/"


if __name__ == "__main__":
    os.nice(19)
    make_server(Path(sys.argv[1]), int(sys.argv[2])).serve_forever()
