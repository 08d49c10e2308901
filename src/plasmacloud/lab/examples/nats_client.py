"""Lab example: a client that writes to and reads from a NATS JetStream stream over the NATS text protocol."""

import base64
import json
import secrets
import socket
from typing import Any

STREAM = "lab"
COPIES = 3


class NotExecuted(Exception):
    """The request was not executed because no server could receive it."""


class Client:
    """A connection to one NATS server. Each request gets its own reply subject."""

    def __init__(self, host: str, port: int, timeout: float) -> None:
        self._socket = socket.create_connection((host, port), timeout)
        self._file = self._socket.makefile("rb")
        self._name = json.loads(self._file.readline().partition(b" ")[2])["server_name"]
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        self._sent = 0
        options = {"verbose": False, "headers": True, "no_responders": True}
        self._send(f"CONNECT {json.dumps(options)}\r\nSUB {self._inbox}.* 1\r\n".encode())

    def write(self, key: str, value: str) -> None:
        """Publish a value. Raises an exception unless a majority of the replicas has stored it."""
        try:
            answer = self._ask(f"{STREAM}.{key}", value.encode())
        except NotExecuted:
            self._make_stream()
            answer = self._ask(f"{STREAM}.{key}", value.encode())
        if "seq" not in answer:
            raise RuntimeError(answer.get("error", answer))

    def read(self, key: str) -> str | None:
        """Return the latest message for the key, or None if there is none."""
        question = json.dumps({"last_by_subj": f"{STREAM}.{key}"}).encode()
        answer = self._ask(f"$JS.API.STREAM.MSG.GET.{STREAM}", question)
        if "message" in answer:
            return base64.b64decode(answer["message"]["data"]).decode()
        if answer["error"]["code"] == 404:
            return None
        raise RuntimeError(answer["error"])

    def leads(self) -> bool:
        """Return whether this node is the stream leader. The first call creates the stream."""
        found = self._ask(f"$JS.API.STREAM.INFO.{STREAM}", b"")
        if "cluster" not in found:
            self._make_stream()
        return bool(found.get("cluster", {}).get("leader") == self._name)

    def close(self) -> None:
        self._socket.close()

    def _make_stream(self) -> None:
        settings = {"name": STREAM, "subjects": [f"{STREAM}.*"], "num_replicas": COPIES, "storage": "file"}
        answer = self._ask(f"$JS.API.STREAM.CREATE.{STREAM}", json.dumps(settings).encode())
        if "error" in answer:
            raise NotExecuted(answer["error"])

    def _ask(self, subject: str, data: bytes) -> dict[str, Any]:
        self._sent += 1
        inbox = f"{self._inbox}.{self._sent}"
        self._send(f"PUB {subject} {inbox} {len(data)}\r\n".encode() + data + b"\r\n")
        while True:
            kind, *words = self._file.readline().decode().split()
            if kind == "PING":
                self._send(b"PONG\r\n")
            elif kind == "-ERR":
                raise RuntimeError(" ".join(words))
            elif kind in ("MSG", "HMSG"):
                whole = self._file.read(int(words[-1]) + 2)[:-2]
                head, body = (whole[: int(words[-2])], whole[int(words[-2]) :]) if kind == "HMSG" else (b"", whole)
                if words[0] != inbox:
                    continue  # late reply to a request that timed out
                if head.startswith(b"NATS/1.0 503"):
                    raise NotExecuted(f"no responders for subject {subject}")
                answer: dict[str, Any] = json.loads(body)
                return answer

    def _send(self, data: bytes) -> None:
        self._socket.sendall(data)
