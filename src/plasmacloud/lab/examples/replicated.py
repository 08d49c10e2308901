"""Lab example: a three-node key-value store over HTTP with a single leader.

A write is acknowledged once a majority has it on disk. This is a minimal Raft: it has no snapshots, no membership
changes and no log compaction.

    PUT /items/KEY   write at the leader; other nodes return 421
    GET /items/KEY   linearizable read, also at the leader
    GET /local/KEY   read this node's local value
    GET /status      {"node": "n1", "role": "leader", "ready": true}
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import time
from pathlib import Path
from typing import Any

HEARTBEAT_S = 0.05
ELECTION_S = (0.3, 0.6)
ANSWER_S = 0.25
REASONS = {200: "OK", 204: "No Content", 404: "Not Found", 421: "Misdirected Request", 500: "Internal Server Error"}


class Disk:
    """The term, vote and log, stored in one append-only file.

    A line for a log index replaces the entry at that index and discards all later entries.
    """

    def __init__(self, file: Path) -> None:
        self.term, self.vote = 0, ""
        self.log: list[list[Any]] = []  # [term, key, value]
        if file.exists():
            for line in file.read_text().split("\n")[:-1]:  # text after the last newline is an incomplete write
                at, *what = json.loads(line)
                if at < 0:
                    self.term, self.vote = what
                else:
                    self.log[at:] = [what]
            with file.open("r+b") as whole:
                whole.truncate(whole.read().rfind(b"\n") + 1)
        self._file = file.open("a")

    def set_term(self, term: int, vote: str) -> None:
        self.term, self.vote = term, vote
        self._keep([[-1, term, vote]])

    def put(self, at: int, entries: list[list[Any]]) -> None:
        self.log[at:] = entries
        self._keep([[at + number, *entry] for number, entry in enumerate(entries)])

    def _keep(self, lines: list[list[Any]]) -> None:
        try:
            self._file.write("".join(json.dumps(line) + "\n" for line in lines))
            self._file.flush()
            os.fsync(self._file.fileno())
        except OSError as error:  # the file's state is now unknown, and a second fsync would report success
            print(f"disk write failed: {error}", flush=True)
            os._exit(1)


class Node:
    """A cluster member. ``peers`` maps the name of each other member to its host and port."""

    def __init__(self, name: str, peers: dict[str, tuple[str, int]], disk: Disk) -> None:
        self.name, self.peers, self.disk = name, peers, disk
        self.role, self.committed, self.items = "follower", 0, dict[str, str]()
        self.heard = time.monotonic()
        self.ready = False
        self._has: dict[str, int] = {}  # log length on each node, as known to the leader
        self._answered: dict[str, float] = {}
        self._changed = asyncio.Condition()

    async def run(self) -> None:
        """Start an election whenever the election timeout expires. A leader steps down first."""
        while True:
            timeout = random.uniform(*ELECTION_S)
            await asyncio.sleep(max(0.01, self.heard + timeout - time.monotonic()))
            if time.monotonic() - self.heard >= timeout:
                if self.role == "leader":
                    await self._step_down()
                await self._campaign()

    async def _campaign(self) -> None:
        self.heard, self.role = time.monotonic(), "candidate"
        self.disk.set_term(self.disk.term + 1, self.name)
        term, log = self.disk.term, self.disk.log
        question = {"vote": self.name, "term": term, "last": [log[-1][0] if log else 0, len(log)]}
        answers = await asyncio.gather(*(ask(place, question) for place in self.peers.values()))
        votes = 1 + sum(bool(answer and answer["yes"]) for answer in answers)
        if self.disk.term == term and self.role == "candidate" and votes > (len(self.peers) + 1) // 2:
            self.role, self._has, self._answered = "leader", {}, dict.fromkeys(self.peers, time.monotonic())
            self.disk.put(len(log), [[term, "", ""]])  # commits the entries of earlier terms
            for name in self.peers:
                asyncio.get_running_loop().create_task(self._lead(name, term))

    async def _lead(self, peer: str, term: int) -> None:
        """Replicate the log to one follower for as long as this node leads in ``term``."""
        known = len(self.disk.log)
        while self.role == "leader" and self.disk.term == term:
            log = self.disk.log
            entries = log[known : known + 500]
            before = log[known - 1][0] if known else 0
            message = {"lead": self.name, "term": term, "at": known, "before": before, "entries": entries}
            answer = await ask(self.peers[peer], {**message, "committed": self.committed})
            if answer and answer["term"] > self.disk.term:
                self._follow(answer["term"])
            elif answer and answer["yes"]:
                self._answered[peer] = time.monotonic()
                self.heard = sorted([*self._answered.values(), time.monotonic()])[-(len(self.peers) // 2 + 1)]
                known = self._has[peer] = known + len(entries)
                await self._commit()
            elif answer:
                known = min(known - 1, answer["length"])
            async with self._changed:
                if known >= len(self.disk.log) or not answer:
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._changed.wait(), HEARTBEAT_S)

    async def _commit(self) -> None:
        lengths = sorted([len(self.disk.log), *(self._has.get(name, 0) for name in self.peers)], reverse=True)
        agreed = lengths[len(lengths) // 2]
        if agreed > self.committed and self.disk.log[agreed - 1][0] == self.disk.term:
            await self._apply(agreed)

    async def _apply(self, committed: int) -> None:
        self.items |= {key: value for _, key, value in self.disk.log[self.committed : committed]}
        self.committed, self.ready = max(self.committed, committed), True
        async with self._changed:
            self._changed.notify_all()

    async def _step_down(self) -> None:
        """Step down after losing the majority, and wake all pending requests."""
        self.role = "candidate"
        async with self._changed:
            self._changed.notify_all()

    def _follow(self, term: int) -> None:
        self.role = "follower"
        if term > self.disk.term:
            self.disk.set_term(term, "")

    async def put(self, key: str, value: str) -> int:
        """Replicate a write and return its HTTP status. 500 means that the outcome is unknown."""
        if self.role != "leader":
            return 421
        term, at = self.disk.term, len(self.disk.log)
        self.disk.put(at, [[term, key, value]])
        async with self._changed:
            self._changed.notify_all()
            await self._changed.wait_for(lambda: self.committed > at or (self.role, self.disk.term) != ("leader", term))
        return 204 if self.committed > at and self.disk.term == term else 500

    async def answer(self, message: dict[str, Any]) -> dict[str, Any]:
        """Handle a vote or append request from another member and return the reply."""
        log, term = self.disk.log, message["term"]
        if term > self.disk.term:
            self._follow(term)
        yes = term == self.disk.term
        if "vote" in message:
            mine = [log[-1][0] if log else 0, len(log)]
            yes = yes and self.disk.vote in ("", message["vote"]) and message["last"] >= mine
            if yes:
                self.heard = time.monotonic()
                self.disk.set_term(term, message["vote"])
        elif yes:
            self.heard, self.role, at = time.monotonic(), "follower", message["at"]
            yes = at <= len(log) and (not at or log[at - 1][0] == message["before"])
            if yes:
                if log[at : at + len(message["entries"])] != message["entries"]:
                    self.disk.put(at, message["entries"])
                await self._apply(min(message["committed"], at + len(message["entries"])))
        return {"yes": yes, "term": self.disk.term, "length": len(self.disk.log)}


async def ask(place: tuple[str, int], message: dict[str, Any]) -> dict[str, Any] | None:
    """Send a message to another member and return its reply, or None on failure or timeout."""
    writer = None
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_connection(*place, limit=1 << 22)
            writer.write(json.dumps(message).encode() + b"\n")
            answer: dict[str, Any] = json.loads(await reader.readline())
            return answer
    except (OSError, TimeoutError, ValueError):
        return None
    finally:
        if writer is not None:
            writer.close()


async def serve_peer(node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, ValueError):
        writer.write(json.dumps(await node.answer(json.loads(await reader.readline()))).encode() + b"\n")
    writer.close()


async def serve_client(node: Node, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve a client connection with a minimal subset of HTTP/1.1."""
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        while True:
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
            method, path, _ = head[0].split(" ")
            length = next((int(line.partition(":")[2]) for line in head if line.startswith("content-length:")), 0)
            body, key = (await reader.readexactly(length)).decode(), path.rpartition("/")[2]
            status, text = 200, ""
            if path == "/status":
                text = json.dumps({"node": node.name, "role": node.role, "ready": node.ready})
            elif method == "put":
                status = await node.put(key, body)
            elif path.startswith("/items/") and (known := await node.put("", "")) != 204:
                status = known  # this node could not confirm that it is the leader
            else:
                status, text = (200, node.items[key]) if key in node.items else (404, "")
            writer.write(f"HTTP/1.1 {status} {REASONS[status]}\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())
    writer.close()


async def main() -> None:
    parser = argparse.ArgumentParser()
    for flag in ("--name", "--data", "--peers", "--host"):
        parser.add_argument(flag, required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--peer-port", type=int, required=True)
    given = parser.parse_args()
    peers = {}
    for peer in given.peers.split(","):
        name, _, place = peer.partition("=")
        host, _, port = place.partition(":")
        peers[name] = (host, int(port))
    node = Node(given.name, peers, Disk(Path(given.data, "log")))
    await asyncio.start_server(lambda r, w: serve_peer(node, r, w), given.host, given.peer_port, limit=1 << 22)
    await asyncio.start_server(lambda r, w: serve_client(node, r, w), given.host, given.port, backlog=1000)
    await node.run()


if __name__ == "__main__":
    asyncio.run(main())
