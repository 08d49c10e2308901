"""Lab example: an HTTP service that stores notes in SQLite (PUT and GET /notes/KEY).

With --early the service is deliberately broken: it acknowledges a note before writing it. The lab must detect that.
"""

import argparse
import sqlite3
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Notes:
    """The table of notes. With ``early``, writes are buffered in memory and flushed a few times per second."""

    def __init__(self, file: Path, *, early: bool) -> None:
        self._database = sqlite3.connect(file, check_same_thread=False, isolation_level=None)
        self._database.execute("PRAGMA journal_mode = WAL")
        self._database.execute("PRAGMA synchronous = FULL")  # sync to disk before acknowledging
        self._database.execute("CREATE TABLE IF NOT EXISTS notes (key TEXT PRIMARY KEY, text TEXT)")
        self._turn = threading.Lock()
        self._unwritten: dict[str, str] = {}
        self._early = early
        if early:
            threading.Thread(target=self._write_later, daemon=True).start()

    def put(self, key: str, text: str) -> None:
        with self._turn:
            if self._early:
                self._unwritten[key] = text
            else:
                self._database.execute("INSERT OR REPLACE INTO notes VALUES (?, ?)", (key, text))

    def get(self, key: str) -> str | None:
        with self._turn:
            row = self._database.execute("SELECT text FROM notes WHERE key = ?", (key,)).fetchone()
            return self._unwritten.get(key, row[0] if row else None)

    def _write_later(self) -> None:
        while True:
            time.sleep(0.2)
            with self._turn:
                self._database.execute("BEGIN")  # one sync for the whole batch
                self._database.executemany("INSERT OR REPLACE INTO notes VALUES (?, ?)", self._unwritten.items())
                self._database.execute("COMMIT")
                self._unwritten.clear()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # connections stay open
    notes: Notes

    def do_PUT(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.notes.put(self.path.rpartition("/")[2], text)
        self._answer(204, "")

    def do_GET(self) -> None:
        text = "ready" if self.path == "/health" else self.notes.get(self.path.rpartition("/")[2])
        self._answer(404 if text is None else 200, text or "")

    def _answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text.encode())))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, format: str, *args: object) -> None:
        """Disable the per-request log line."""


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--early", action="store_true")
    given = parser.parse_args()
    Handler.notes = Notes(given.data / "notes.db", early=given.early)
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", given.port), Handler).serve_forever()


if __name__ == "__main__":
    main()
