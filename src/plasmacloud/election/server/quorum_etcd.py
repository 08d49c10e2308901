"""Quorum probes for etcd or ChainFire: a linearizable write and read, which succeed only with a quorum.

The store acknowledges a write only when a majority has it on disk, so there are no synchronous replicas to count, and a
store that responds is healthy. Each participant is a key with a JSON value and no lease. Its age is the time since this
server last saw the key change, measured on this server's monotonic clock.
"""

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Any

import msgspec

from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.election.etcd_keys import child_name, child_prefix
from plasmacloud.election.participants import STOPPED, Participant, ServerIncarnation
from plasmacloud.election.server.quorum import Observation
from plasmacloud.election.server.quorum_monitor import QuorumMonitor, QuorumMonitorConfig


class _Row(msgspec.Struct, frozen=True):
    node_id: str
    url: str
    role: str
    epoch: str
    instance: str = ""
    joined: int = 0


def contenders_prefix(election: str) -> str:
    """Return the prefix under which each server has its heartbeat key."""
    return child_prefix(election, "contenders")


def _heartbeats(election: str, stored: Iterable[KeyValue]) -> list[tuple[_Row, int]]:
    """Return the heartbeat of each of this election's servers, with its revision, in the order of their IDs."""
    heartbeats = {}
    for kv in stored:
        with contextlib.suppress(msgspec.DecodeError):
            row = msgspec.json.decode(kv.value, type=_Row)
            if kv.key.decode(errors="replace") == child_name(election, "contenders", row.node_id):
                heartbeats[row.node_id] = row, kv.mod_revision
    return [heartbeats[node_id] for node_id in sorted(heartbeats)]


class EtcdMonitor(QuorumMonitor):
    """A `QuorumMonitor` for etcd or ChainFire."""

    def __init__(self, config: QuorumMonitorConfig, **listeners: Any) -> None:
        super().__init__(config, **listeners)
        self._client: Client | None = None
        self._changed: dict[str, tuple[int, float]] = {}  # node ID -> revision of its key, and when it was first seen

    async def observe(self, sent_s: float) -> Observation:
        """Probe the store with one linearizable write."""
        try:
            async with asyncio.timeout(self.config.timeout_s):
                client = self._open()
                began_s = time.monotonic()
                await self._beat(client, self.role())
                write_ms = (time.monotonic() - began_s) * 1000
        except ClientError as error:
            return Observation(sent_s, refusal=str(error))
        except TimeoutError:
            return Observation(sent_s, silence=f"no answer within {self.config.timeout_s:g} s")
        return Observation(sent_s, readable=True, write_ms=write_ms, read=True)

    async def sync_records(self) -> None:
        """Read the other participants. Transitions are only logged, because this backend does not store them."""
        self._unwritten.clear()
        try:
            async with asyncio.timeout(self.config.timeout_s):
                found = await self._open().get(contenders_prefix(self.config.election), prefix=True)
        except (TimeoutError, ClientError):
            return
        known = self._changed
        now_s, rows = time.monotonic(), []
        for row, revision in _heartbeats(self.config.election, found.kvs):
            if known.get(row.node_id, (0, 0.0))[0] != revision:
                known[row.node_id] = (revision, now_s)
            rows.append(Participant(row.node_id, row.url, row.role, row.epoch, now_s - known[row.node_id][1]))
        self.participants = tuple(rows)

    async def deregister(self) -> None:
        """Mark this server as stopped in its key, on a best-effort basis."""
        with contextlib.suppress(Exception):
            async with asyncio.timeout(self.config.timeout_s):
                if self.presence.twin is None:  # otherwise a running server with the same ID shares the key
                    await self._beat(self._open(), STOPPED)
                await self._open().close()

    def _open(self) -> Client:
        if self._client is None:
            endpoints = self.config.backend.removeprefix("etcd://").rstrip("/").split(",")
            self._client = Client(endpoints, timeout=self.config.timeout_s)
        return self._client

    async def _beat(self, client: Client, role: str) -> None:
        config, epoch = self.config, self._leadership().epoch
        own = self.presence
        shown = str(epoch) if epoch is not None else ""
        row = _Row(config.node_id, config.advertise, role, shown, own.instance, own.joined)
        key = child_name(config.election, "contenders", config.node_id)
        written = await client.put(key, msgspec.json.encode(row), prev_kv=True)
        before = None
        if written.prev_kv is not None:
            with contextlib.suppress(msgspec.DecodeError):
                found = msgspec.json.decode(written.prev_kv.value, type=_Row)
                before = ServerIncarnation(found.instance, found.url, found.joined)
        own.wrote(before, joined=own.joined or written.header.revision)
