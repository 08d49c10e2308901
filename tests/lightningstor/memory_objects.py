"""LightningStor's real gateway, disks and jobs in the test's process. A job runs only when the test calls it."""

import asyncio
import contextlib
import hashlib
import re
import socket
import time
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
from realm import Installation

from plasmacloud.client.ops import missing
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.common.s3_protocol.signing import TIME_FORMAT, Signer
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.gateway import S3Gateway, refuse_head
from plasmacloud.lightningstor.api.proxies import TrustedProxies
from plasmacloud.lightningstor.api.request import S3Backend
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.data.garbage import empty_trash
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.data.piece_files import PieceFiles
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.http.request_batching import WriteBatcher
from plasmacloud.lightningstor.http.server import serve_http
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.quotas import Quotas
from plasmacloud.lightningstor.recovery.catalog_sync import CatalogSync
from plasmacloud.lightningstor.recovery.rebuild import Rebuilder
from plasmacloud.lightningstor.recovery.store_guard import StoreGuard, found_installation
from plasmacloud.lightningstor.rules.policies import CANNED
from support.memory_store import MemoryClient
from support.wait import DEADLINE_S

ROOT = AccessKey(id="root", secret="a secret of the tests", user="root")
LEADERSHIP = SimpleNamespace(fence=missing("deposed"))


class Answer(NamedTuple):
    status: int
    body: bytes

    def all(self, tag):
        return re.findall(f"<{tag}>(.*?)</{tag}>", self.body.decode())

    @property
    def code(self):
        """The S3 error code, or "ok"."""
        return "".join(self.all("Code")) or "ok"


def signer_of(key=ROOT, age_s=0):
    now = time.strftime(TIME_FORMAT, time.gmtime(time.time() - age_s))
    return Signer(key.secret, now, f"{now[:8]}/us-east-1/s3/aws4_request")


def signed(line, body=b"", headers=(), key=ROOT, signer=None):
    """Return the headers of a signed request."""
    signer = signer or signer_of(key)
    sent = {"host": "s3", "x-amz-date": signer.timestamp, "x-amz-content-sha256": hashlib.sha256(body).hexdigest()}
    sent.update(headers)
    return sent | {"authorization": signer.authorization(key.id, *line.split(), sent)}


class Gateway:
    """A server's S3 API, with a store client of its own."""

    def __init__(self, catalog, address):
        self.catalog, self.client, self._address = catalog, catalog.client, address

    def connect(self):
        if isinstance(self._address, tuple):
            return asyncio.open_connection(*self._address)
        return asyncio.open_unix_connection(self._address)

    async def send(self, line, body, headers):
        """Send exactly this request."""
        headers = {"host": "s3", "content-length": len(body), "connection": "close", **headers}
        reader, writer = await self.connect()
        with contextlib.closing(writer):
            head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            writer.write(f"{line} HTTP/1.1\r\n{head}\r\n".encode() + body)
            answer = await reader.read()
        return Answer(int(answer[9:12]), answer.partition(b"\r\n\r\n")[2])

    async def ask(self, line, body=b"", headers=(), key=ROOT):
        return await self.send(line, body, signed(line, body, headers, key))

    async def ok(self, *request, **options):
        answer = await self.ask(*request, **options)
        assert answer.status < 300, answer
        return answer

    async def open_up(self, bucket="data"):
        """Let a bucket have ACLs and public policies."""
        await self.ok(f"DELETE /{bucket}?publicAccessBlock")
        await self.ok(f"DELETE /{bucket}?ownershipControls")

    async def contents(self, bucket="data"):
        """Read every version as (key, data), newest first. The data of a delete marker is None."""
        listing, versions = await self.ok(f"GET /{bucket}?versions"), []
        for key, version in zip(listing.all("Key"), listing.all("VersionId"), strict=True):
            answer = await self.ask(f"GET /{bucket}/{key}?versionId={version}")
            assert answer.status in (200, 405), answer
            versions.append((key, answer.body if answer.status == 200 else None))
        return versions


class Objects(contextlib.AsyncExitStack):
    """Machines with one disk each, named by single letters. ``s3`` and ``other`` are two gateways."""

    def __init__(self, directory, machines="a", *, client=None):
        super().__init__()
        self.client, self.realm = client or MemoryClient(), Installation()
        self._directory, self._machines, self._is_new = directory, machines, client is None
        self.copies = 1 if self._is_new and len(machines) == 1 else 3

    async def __aenter__(self):
        client = self.client
        installation = records.Installation(id="ours", secret="secret", copies=self.copies)
        await found_installation(client, installation, has_data=not self._is_new)
        await client.delete(records.SERVERS, prefix=True)
        self.disks = {name: LocalDisk(PieceFiles(self._directory / name, "ours"), 0) for name in self._machines}
        for name, disk in self.disks.items():
            self.callback(disk.close)
            await self.register(name)
        mirror = await self.enter_async_context(client.mirror([records.CLUSTER]))
        self.peers = DiskPeers({disk.id: disk for disk in self.disks.values()}, mirror, b"secret", None)
        self.blobs = Blobs(self.peers, self.copies)
        self.guard = StoreGuard(client, self.peers, CatalogCopies(self.peers, self.copies), installation, 1.0)
        self.push_async_callback(self.settle)
        await self.guard.check(DEADLINE_S)
        self.s3, self.other = await self._serve("s3"), await self._serve("other")
        if self._is_new:
            await self.s3.ok("PUT /data")
        return self

    def listen(self):
        return socket.create_server(("127.0.0.1", 0))

    async def _serve(self, name):
        catalog, listener = Catalog(MemoryClient(self.client), name, self.guard), self.listen()
        backend = S3Backend(
            catalog=catalog,
            blobs=self.blobs,
            writers=WriteBatcher(),
            identities=self.realm.verifier,
            root=ROOT,
            region="us-east-1",
            domains=(),
            peers=self.peers,
            keys=Keyring([bytes(32)]),
            proxies=TrustedProxies(["127.0.0.1"]),
            secret=b"secret",
            quotas=Quotas(self.client, catalog),
            main=self.client,
        )
        audit = SimpleNamespace(
            begin=_succeed, withdraw=_succeed, record_change=_succeed, record_refusal=lambda _: None
        )
        gateway = S3Gateway(backend, audit, bytes, log_objects=False)
        await self.enter_async_context(serve_http(listener, gateway.handle, refuse_head, None))
        return Gateway(catalog, listener.getsockname())

    async def register(self, name, *, leaving=False):
        disk = records.ObjectDisk(id=self.disks[name].id, server=name, path=name, size_bytes=1, leaving=leaving)
        server = records.ObjectServer(
            name=name, url="", peer="", free_bytes={disk.id: 1}, key_ids=Keyring([bytes(32)]).ids
        )
        await self.client.put(records.DISKS + disk.id, msgspec.json.encode(disk))
        await self.client.put(records.SERVERS + name, msgspec.json.encode(server))

    async def add_key(self, user, policy="readwrite", **fields):
        key = AccessKey(id=user, secret=f"secret of {user}", user=user, policies={"p": CANNED[policy]}, **fields)
        await self.client.put(records.ACCESS_KEYS + user.encode(), msgspec.json.encode(key))
        return key

    async def settle(self):
        """Wait for the copies that are still being written after an acknowledgement."""
        while calls := self.blobs.writer._calls | self.guard.copies._calls:
            await asyncio.wait(calls)

    async def holders(self):
        """Return the machines that hold any piece."""
        await self.settle()
        return [name for name, disk in self.disks.items() if await disk.names(b"", b"\xff" * 32, 1)]

    async def empty_trash(self):
        await self.settle()
        await empty_trash(self.client, self.peers, after_s=-3600)

    async def heal(self):
        """Run one pass of the healer, without a quarantine for orphans, and return its tally."""
        await self.settle()
        sync = CatalogSync(self.client, self.guard.copies, self.peers.layout.catalog)
        limits = {"grace_s": 0, "bytes_per_s": 1 << 40, "quarantine_s": -3600}
        await Healer(self.client, LEADERSHIP, self.peers, copies=self.copies, sync_catalog=sync.run, **limits).step()
        return self.peers.layout.healing.last

    async def rebuild(self):
        await Rebuilder(self.client, LEADERSHIP, self.guard.copies, records.Rebuild(id="1")).run(self.peers.layout)
        return self.peers.layout.rebuild


async def _succeed(*_):
    return True


def enable_versioning(bucket="data"):
    return f"PUT /{bucket}?versioning", b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


async def begin_upload(s3, path, data=b"part"):
    """Upload the only part of a multipart upload. Return the upload's target and the body that completes it."""
    (upload,) = (await s3.ok(f"POST {path}?uploads")).all("UploadId")
    await s3.ok(f"PUT {path}?uploadId={upload}&partNumber=1", data)
    part = f"<Part><PartNumber>1</PartNumber><ETag>{hashlib.md5(data).hexdigest()}</ETag></Part>"
    return f"{path}?uploadId={upload}", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
