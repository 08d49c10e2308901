"""Two sites in virtual time, with the real gateways, replicator and HTTP client, and a link that misbehaves."""

import asyncio
import contextlib
import re
import socket
import time

import aiohttp
import pytest
from memory_objects import ROOT, Objects
from msgspec.structs import replace

from plasmacloud.base.tasks import cancel_all
from plasmacloud.common.s3_protocol.accounts import S3Account
from plasmacloud.control.duties import repeat
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api import multipart
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.sites import uploader
from plasmacloud.lightningstor.sites.outbox import count_pending
from plasmacloud.lightningstor.sites.replicator import BucketReplicator
from plasmacloud.lightningstor.sites.status import read_receipt

PART_BYTES = 1600


class Site(Objects):
    def listen(self):
        """Use a Unix socket, which delivers before the virtual clock can jump."""
        return socket.create_server("", family=socket.AF_UNIX)

    async def configure(self, **fields):
        await self.s3.catalog.update_bucket("data", lambda bucket: replace(bucket, **fields))

    async def heads(self):
        stored = await self.client.get(prefix := records.head_key("data"), prefix=True)
        return {each.key.removeprefix(prefix).decode(): records.decode_version(each.value) for each in stored}

    async def state(self):
        heads = await self.heads()
        return {key: (head.size, head.headers.get("x-amz-meta-n"), head.tags) for key, head in heads.items()}

    async def receipt(self):
        return await read_receipt(self.client, await self.s3.catalog.bucket("data"))


class TwoSites(contextlib.AsyncExitStack):
    """The bucket ``data`` is replicated from ``a`` to ``b``.

    ``fate(request)`` returns "pass", "cut", "unanswered", or "late" or "hung", which both add the request to ``held``.
    """

    def __init__(self, directory):
        super().__init__()
        self.a, self.b = Site(directory / "a"), Site(directory / "b")
        self.fate, self.held, self.data_bytes = lambda _: "pass", [], 0
        self.after_request, self._leader, self._relays = self.b.state, [], []

    async def __aenter__(self):
        patch, listener = self.enter_context(pytest.MonkeyPatch.context()), self.a.listen()
        offset_s, gmtime = round(time.time() - time.monotonic()), time.gmtime
        patch.setattr(time, "time", lambda: offset_s + time.monotonic())
        patch.setattr(time, "time_ns", lambda: int(time.time() * 1e9))
        patch.setattr(time, "gmtime", lambda at=None: gmtime(time.time() if at is None else at))
        patch.setattr(uploader, "_PART_BYTES", PART_BYTES)
        patch.setattr(multipart, "_LEAST_BYTES", PART_BYTES)
        patch.setattr(aiohttp, "TCPConnector", lambda **_: aiohttp.UnixConnector(listener.getsockname()))
        for site in (self.a, self.b):
            await self.enter_async_context(site)
            site.client.store.are_watches_stalled = False
        self.push_async_callback(lambda: cancel_all(*self._relays))
        self.callback((await asyncio.start_server(self._relay, sock=listener)).close)
        self.push_async_callback(self.crash)
        account = S3Account(endpoint="http://127.0.0.1:1", access_key=ROOT.id, secret_key=ROOT.secret)
        await self.a.configure(remote=records.RemoteBucket(account, "data", "", deletes=True))
        await self.catch_up()
        return self

    async def crash(self):
        await cancel_all(*self._leader)
        self._leader.clear()

    def elect(self):
        self._leader = self._leader or [asyncio.create_task(self._lead())]

    async def catch_up(self, within_s=300):
        """Repair the link and the leader, and return whether the outbox became empty."""
        self.fate = lambda _: "pass"
        self.elect()
        for _ in range(within_s):
            await asyncio.sleep(1)
            if not await count_pending(self.a.client, "data"):
                return True
        return False

    async def deliver(self, request):
        reader, writer = await self.b.s3.connect()
        with contextlib.closing(writer):
            writer.write(request)
            response = await _read_message(reader, has_body=not request.startswith(b"HEAD"))
        await self.after_request()
        return response

    async def _lead(self):
        replicator = BucketReplicator(self.a.other.catalog, self.a.blobs, Keyring([bytes(32)]))
        async with contextlib.aclosing(replicator):
            await repeat("replication", replicator.step, 1.0)

    async def _relay(self, reader, writer):
        self._relays.append(asyncio.current_task())
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError, asyncio.CancelledError):
            while (fate := self.fate(request := await _read_message(reader))) == "pass":
                if re.match(rb"PUT /data/(?!\S*tagging)", request):
                    self.data_bytes += len(request.partition(b"\r\n\r\n")[2])
                await asyncio.sleep(0.05)
                writer.write(await self.deliver(request))
            if fate == "unanswered":
                await self.deliver(request)
            elif fate != "cut":
                self.held.append(request)
            if fate == "hung":
                await reader.read()


async def _read_message(reader, *, has_body=True):
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)\ncontent-length: (\d+)", head)
    return head + await reader.readexactly(int(length[1]) if length and has_body else 0)
