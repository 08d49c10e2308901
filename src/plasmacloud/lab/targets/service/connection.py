"""Implements the lab's `lab.engine.connection.Connection` for one node of a user's service.

A service has no revisions, so every key is at `NO_REVISION`. It cannot list its keys either, so the lab reads each key
that any client has tried to write.
"""

import asyncio
import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.targets.service.definition import Definition, NodeRequest
from plasmacloud.lab.targets.service.placeholders import fill
from plasmacloud.lab.targets.service.python_class import PythonClient
from plasmacloud.lab.targets.service.replies import Reply, check_written, is_success, value_in
from plasmacloud.lab.targets.service.sql_link import SqlLink
from plasmacloud.lab.targets.service.transports import (
    CommandTransport,
    HttpTransport,
    RedisTransport,
    SqlTransport,
    Transport,
)
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.verify.history import NO_REVISION
from plasmacloud.verify.observations import KeyRecord

_PAUSE_S: Final = 0.05


class ServiceContext:
    """The state shared by all connections to one service.

    ``client`` is the user's Python client class, if any. ``keys`` holds every key that a client has tried to write.
    ``started`` holds the PIDs of the processes started for the service. ``readers`` is the read-back concurrency.
    If ``keys_per_read`` is more than 1, the read-back uses the client's method ``read_many``.
    """

    def __init__(self, definition: Definition, client: type[Any] | None) -> None:
        self.definition = definition
        self.client = client
        self.readers = 8
        self.keys_per_read = 1
        self.keys: set[str] = set()
        self.started: set[int] = set()
        self.mark = secrets.token_hex(3)

    def service_key(self, key: str) -> str:
        """Return the key as the service sees it: only letters, digits and hyphens, so that it fits a path or command.

        A random suffix keeps keys unique even if the service stores its data elsewhere and has been tested before.
        """
        return f"{key.replace('/', '-')}-{self.mark}"


class ServiceConnection:
    """A connection to one node. ``number`` counts from 1, and ``values`` holds the node's placeholder values."""

    def __init__(self, node: NodeSpec, number: int, values: Mapping[str, str], context: ServiceContext) -> None:
        self._node = node
        self._number = number
        self._values = values
        self._context = context
        self._definition = context.definition
        self._client = (
            None if context.client is None else PythonClient(context.client, node.client.host, node.client.port)
        )
        self._transports: dict[str, Transport] = {}
        self.last_reply: Reply | None = None
        """The most recent raw reply."""

    async def put(self, key: str, value: str, *, timeout: float) -> int:
        """Write a key and return `NO_REVISION`."""
        self._context.keys.add(key)
        if self._client is not None:
            await self._client.write(self._context.service_key(key), value, timeout)
            return NO_REVISION
        write = self._definition.write
        assert write is not None
        check_written(write, await self._ask("write", timeout, key=self._context.service_key(key), value=value))
        return NO_REVISION

    async def put_once(self, key: str, value: str, *, timeout: float) -> int:
        """Same as `put`, because only services with repeatable writes run the scenarios that retry writes."""
        return await self.put(key, value, timeout=timeout)

    async def read(self, key: str, *, timeout: float) -> tuple[int, str | None]:
        """Return `NO_REVISION` and the key's value, or None as the value if the key does not exist."""
        if self._client is not None:
            return NO_REVISION, await self._client.read(self._context.service_key(key), timeout)
        read = self._definition.read
        assert read is not None
        return NO_REVISION, value_in(read, await self._ask("read", timeout, key=self._context.service_key(key)))

    async def holds(self, key: str, *, timeout: float) -> str | None:
        """Return the value of this node's local copy, or None."""
        local = self._definition.local
        if local is None:
            return (await self.read(key, timeout=timeout))[1]
        return value_in(local, await self._ask("local", timeout, key=self._context.service_key(key)))

    async def status(self, *, timeout: float) -> rpc_pb2.StatusResponse:
        """Return a status that names this node as the leader, or no leader. Raises `AttemptFailed` if not ready."""
        ready, leader = self._definition.ready, self._definition.leader
        if ready.transports:
            reply = await self._ask("ready", timeout)
            if not is_success(ready, reply):
                raise AttemptFailed(f"not ready: {reply}", AttemptOutcome.NOT_EXECUTED, answered=True)
        elif leader is None:
            await self._accepts(timeout)
        leads = False
        if leader is not None:
            leads = is_success(leader, await self._ask("leader", timeout))
        elif self._client is not None and self._client.can_lead:
            leads = await self._client.leads(timeout)
        header = rpc_pb2.ResponseHeader(member_id=self._number)
        return rpc_pb2.StatusResponse(header=header, leader=self._number if leads else 0)

    async def read_prefix(self, prefix: str, revision: int, *, timeout: float) -> list[KeyRecord]:
        """Return each existing key under ``prefix`` that a client has tried to write, using concurrent readers.

        A failed read is retried for up to ``timeout`` seconds.
        """
        wanted = iter(sorted(key for key in self._context.keys if key.startswith(prefix)))
        readers = [
            ServiceConnection(self._node, self._number, self._values, self._context)
            for _ in range(self._context.readers)
        ]
        tasks = [asyncio.create_task(reader._read_some(wanted, timeout)) for reader in readers]
        try:
            found = await asyncio.gather(*tasks)
        finally:
            await cancel_all(*tasks)
            await asyncio.gather(*(reader.close() for reader in readers))
        return sorted((record for some in found for record in some), key=lambda record: record.key)

    async def close(self) -> None:
        for transport in self._transports.values():
            await transport.close()
        if self._client is not None:
            await self._client.close()

    async def _read_some(self, keys: Iterator[str], timeout: float) -> list[KeyRecord]:
        """Read keys from the shared iterator until it is exhausted."""
        found = []
        while batch := list(islice(keys, self._context.keys_per_read)):
            give_up = time.monotonic() + timeout
            while True:
                try:
                    values = await self._read_batch(batch, timeout)
                    break
                except AttemptFailed:
                    if time.monotonic() >= give_up:
                        raise
                    await asyncio.sleep(_PAUSE_S)
            for key, value in zip(batch, values, strict=True):
                if value is not None:
                    found.append(KeyRecord(key, value, NO_REVISION, NO_REVISION, 1))
        return found

    async def _read_batch(self, keys: Sequence[str], timeout: float) -> list[str | None]:
        if self._client is not None and len(keys) > 1:
            return await self._client.read_many([self._context.service_key(key) for key in keys], timeout)
        return [await self.holds(key, timeout=timeout) for key in keys]

    async def _ask(self, section: str, timeout: float, **more: str) -> Reply:
        """Send the request that a section of the target file defines to this node."""
        if section not in self._transports:
            self._transports[section] = self.transport(getattr(self._definition, section))
        self.last_reply = await self._transports[section].ask({**self._values, **more}, timeout)
        return self.last_reply

    def transport(self, request: NodeRequest, inside: Sequence[str] = ()) -> Transport:
        """Return a new transport for a request; the caller closes it. Commands are prefixed with ``inside``."""
        if request.http:
            return HttpTransport(request, self._node)
        if request.redis:
            return RedisTransport(request, self._node)
        if request.sql:
            link = SqlLink(fill(self._definition.database, self._values), self._definition.setup_statement)
            return SqlTransport(request, self._node, link)
        return CommandTransport(request, self._node, self._context.started.add, inside)

    async def _accepts(self, timeout: float) -> None:
        """Raise `AttemptFailed` unless the node's port accepts connections."""
        try:
            async with asyncio.timeout(timeout):
                _, writer = await asyncio.open_connection(self._node.client.host, self._node.client.port)
        except (OSError, TimeoutError) as error:
            raise AttemptFailed(
                str(error) or "connection timed out", AttemptOutcome.NOT_EXECUTED, answered=False
            ) from error
        writer.close()
