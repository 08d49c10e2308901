"""One LightningStor server: the S3 gateway, this machine's disks, and the background jobs when it is leader."""

import asyncio
import contextlib
import os
import secrets
import sqlite3
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import Metrics
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, Leadership, Txn, missing, put
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.authorization.verifier import open_verifier_at_once
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.listener import bind
from plasmacloud.common.http_api.peer_access import PeerAccess
from plasmacloud.control.duties import agreed_ms, announce, repeat, run_as_leader, this_hour, wait_for_store
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.gateway import S3Gateway, refuse_head
from plasmacloud.lightningstor.api.request import S3Backend
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.garbage import advance_epoch, empty_trash
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.data.local_disk import LocalDisk
from plasmacloud.lightningstor.data.peers import DiskCall, DiskPeers
from plasmacloud.lightningstor.data.piece_files import PieceFiles
from plasmacloud.lightningstor.data.scrubber import Scrubber
from plasmacloud.lightningstor.expiry import expire
from plasmacloud.lightningstor.http.request_batching import WriteBatcher
from plasmacloud.lightningstor.http.server import serve_http
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metrics import collect
from plasmacloud.lightningstor.records import AccessKey, BlobEpoch, Installation, ObjectDisk, ObjectServer, now_ms
from plasmacloud.lightningstor.replication import BucketReplicator
from plasmacloud.rpc.bulk import serve_bulk

_ROOT_VARIABLES: Final = (
    ("PLASMA_S3_ROOT_USER", "PLASMA_S3_ROOT_PASSWORD"),
    ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"),
    ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"),
)
_LOOK_S: Final = 0.5
_FREE_STEP: Final = 64 << 20
"""Free space is published at this granularity, to avoid constant writes to the store."""

log = get_logger("s3")


class S3Config(msgspec.Struct, frozen=True, kw_only=True):
    """A server's settings; see `plasma s3 serve --help`."""

    name: str
    directories: tuple[Path, ...]
    access: Access
    peer: PeerAccess
    root: AccessKey | None
    copies: int
    region: str
    domains: tuple[str, ...]
    heal_after_s: float
    heal_bytes_per_s: int
    trash_s: float
    log_objects: bool


def root_from_environment() -> AccessKey | None:
    """Return the root access key from the environment, or None if it is not set. Raises `ConfigError`."""
    for user, password in _ROOT_VARIABLES:
        if os.environ.get(user) or os.environ.get(password):
            if not os.environ.get(user) or len(os.environ.get(password, "")) < 8:
                raise ConfigError(f"set both {user} and {password}; the password needs at least 8 characters")
            return AccessKey(id=os.environ[user], secret=os.environ[password], user="root")
    return None


async def serve(client: Client, config: S3Config) -> None:
    """Serve until cancelled. Raises `ConfigError`, `ClientError`, or `StorageError` when the last disk fails."""
    async with contextlib.AsyncExitStack() as stack:
        for address in (config.access.listen, config.peer.listen):  # clients are refused, not held, until it serves
            bind(address).close()
        installation = await wait_for_store(lambda: _found(client, config.copies))
        mirror = await wait_for_store(lambda: stack.enter_async_context(client.mirror([records.CLUSTER])))
        disks = _open_disks(stack, config.directories, installation, mirror.revision)
        peers = DiskPeers(disks, mirror, installation.secret.encode(), config.peer.client_tls)
        stack.callback(peers.close)
        server = _RunningServer(client, config, peers)
        stack.push_async_callback(server.blobs.writer.close)
        await mirror.reached(await wait_for_store(server.register), 30)  # or it would call an empty disk healed
        await stack.enter_async_context(
            serve_bulk(
                bind(config.peer.listen),
                peers.answer,
                installation.secret.encode(),
                config.peer.server_tls,
                peers.memory,
            )
        )
        identities = await stack.enter_async_context(open_verifier_at_once(client))
        gateway: S3Gateway = S3Gateway(
            S3Backend(
                server.catalog, server.blobs, WriteBatcher(), identities, config.root, config.region, config.domains
            ),
            await stack.enter_async_context(open_audit(client, "s3")),
            Metrics(lambda: collect(gateway.answered, peers)).render,
            log_objects=config.log_objects,
        )
        await stack.enter_async_context(
            serve_http(bind(config.access.listen), gateway.handle, refuse_head, config.access.tls)
        )
        log.info("serving S3", url=config.access.url, disks=len(disks))
        await server.run()


async def _found(client: Client, copies: int) -> Installation:
    """Return the installation record, creating it if this is the first server."""
    new = msgspec.json.encode(Installation(id=secrets.token_hex(8), secret=secrets.token_hex(32), copies=copies))
    epoch = put(records.EPOCH, msgspec.json.encode(BlobEpoch(1, now_ms())))
    await client.txn(Txn().when(missing(records.INSTALLATION)).then(put(records.INSTALLATION, new), epoch))
    found = msgspec.json.decode((await client.get(records.INSTALLATION)).kvs[0].value, type=Installation)
    if found.copies != copies:
        raise ConfigError(f"all servers must use --copies {found.copies}, as the first one did")
    return found


def _open_disks(
    stack: contextlib.AsyncExitStack, directories: tuple[Path, ...], installation: Installation, fence: int
) -> dict[str, LocalDisk]:
    disks, problem = dict[str, LocalDisk](), ""
    for path in directories:
        try:
            disk = LocalDisk(PieceFiles(path.absolute(), installation.id), fence)
        except (OSError, sqlite3.Error) as error:
            problem = f"{path} cannot be used: {error}"
            log.error(problem)
            continue
        stack.callback(disk.close)
        if disks.setdefault(disk.id, disk) is not disk:
            raise ConfigError(f"{path} is a copy of {disks[disk.id].path}", hint="empty one of them")
    if not disks:
        raise StorageError(problem, hint="replace it with an empty directory; the other servers will heal it")
    return disks


class _RunningServer:
    def __init__(self, client: Client, config: S3Config, peers: DiskPeers) -> None:
        self.catalog = Catalog(client, config.name)
        self.blobs = Blobs(peers, config.copies)
        self._client = client
        self._config = config
        self._peers = peers
        self._disks = list(peers.local.values())
        self._scrubbers = [
            Scrubber(disk, lambda: peers.layout.changed_at(records.SCRUB_WANTED), config.heal_bytes_per_s)
            for disk in self._disks
        ]
        self._expired_ms = 0
        self._reported = 0

    async def register(self) -> int:
        """Register this server's disks, and return the store revision.

        An old disk whose path now holds another disk is marked as leaving.
        """
        layout, name = self._peers.layout, self._config.name
        for other in layout.servers.values():
            if other.peer != str(self._config.peer.listen) and (
                other.name == name or other.free_bytes.keys() & self._peers.local
            ):
                raise ConfigError(f"{other.name} at {other.peer} has this server's name, or a copy of its disk")
        paths = {str(disk.path) for disk in self._disks}
        wanted = {
            disk.id: msgspec.structs.replace(disk, leaving=True)
            for disk in layout.disks.values()
            if disk.server == name and disk.path in paths
        }
        for own in self._disks:
            known = layout.disks.get(own.id)
            size = own.size_bytes if known is None or known.size_bytes < 0.9 * own.size_bytes else known.size_bytes
            leaving = known is not None and known.leaving
            wanted[own.id] = ObjectDisk(id=own.id, server=name, path=str(own.path), size_bytes=size, leaving=leaving)
        for disk in wanted.values():
            if disk != layout.disks.get(disk.id):
                await self._client.put(records.DISKS + disk.id, msgspec.json.encode(disk))
        return (await self._client.put(records.HEAL_WANTED)).header.revision  # for what its last run left undone

    async def run(self) -> None:
        await run_until_first_ends(
            announce(self._client, records.SERVERS + self._config.name, self._describe, every_s=_LOOK_S),
            run_as_leader(self._client, records.ELECTION, self._config.name, self._lead),
            repeat("requesting healing", self._report_shortfall, 2 * _LOOK_S),
            *(repeat("measuring a disk", disk.measure, _LOOK_S) for disk in self._disks),
            *(repeat("scrubbing", scrubber.step, _LOOK_S) for scrubber in self._scrubbers),
            self._end_without_disks(),
        )

    def _describe(self) -> bytes:
        config = self._config
        free = {disk.id: -(-disk.free_bytes // _FREE_STEP) * _FREE_STEP for disk in self._disks if not disk.problem}
        working = [each.state for each, disk in zip(self._scrubbers, self._disks, strict=True) if not disk.problem]
        return msgspec.json.encode(
            ObjectServer(
                name=config.name,
                url=config.access.url,
                peer=str(config.peer.listen),
                free_bytes=free,
                hour=this_hour(),
                last_call=max(DiskCall),
                scrubbed=min((state.order for state in working), default=0),
            )
        )

    async def _report_shortfall(self) -> None:
        count = self.blobs.writer.short_writes + sum(disk.damaged for disk in self._disks)
        if count != self._reported:
            await self._client.put(records.HEAL_WANTED)
            self._reported = count

    async def _end_without_disks(self) -> None:
        while True:
            if all(disk.problem for disk in self._disks):
                raise StorageError(f"{self._disks[0].path} has failed, and no disk is left: {self._disks[0].problem}")
            await asyncio.sleep(_LOOK_S)

    async def _expire(self) -> None:
        at_ms = agreed_ms(server.hour for server in self._peers.layout.servers.values())
        if at_ms != self._expired_ms and self.blobs.has_machines():
            await expire(self.catalog, at_ms)
            self._expired_ms = at_ms

    async def _lead(self, leadership: Leadership) -> None:
        client, config, peers = self._client, self._config, self._peers
        healer = Healer(
            client,
            leadership,
            peers,
            copies=config.copies,
            grace_s=config.heal_after_s,
            bytes_per_s=config.heal_bytes_per_s,
        )
        await run_until_first_ends(
            repeat("healing", healer.step, _LOOK_S),
            repeat("emptying the trash", lambda: empty_trash(client, peers, config.trash_s), min(10.0, config.trash_s)),
            repeat("advancing the epoch", lambda: advance_epoch(client), 600.0),
            repeat("expiry", self._expire, 10.0),
            repeat("replication", BucketReplicator(self.catalog, self.blobs).step, 1.0),
        )
