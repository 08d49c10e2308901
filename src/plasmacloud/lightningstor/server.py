"""One LightningStor server: the S3 gateway, this machine's disks, and the background jobs when it is leader."""

import asyncio
import contextlib
import os
import secrets
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import Metrics
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, Leadership, Txn, mod_revision, put
from plasmacloud.common.audit.writer import open_audit
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.listener import bind
from plasmacloud.common.http_api.peer_access import PeerAccess
from plasmacloud.common.s3_protocol.access_keys import AccessKey
from plasmacloud.control.cluster_level import check_release, keep_level
from plasmacloud.control.duties import announce, repeat, run_as_leader, this_hour, wait_for_store
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.control.zone_records import REFRESH_S, read_zone
from plasmacloud.identity.verifier import open_verifier_at_once
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.api.gateway import S3Gateway, refuse_head
from plasmacloud.lightningstor.api.proxies import TrustedProxies
from plasmacloud.lightningstor.api.request import S3Backend
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.catalog_copies import CatalogCopies
from plasmacloud.lightningstor.data.disk_opening import installation_of, open_disks
from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.data.scrubber import Scrubber
from plasmacloud.lightningstor.encryption import Keyring, read_keyring
from plasmacloud.lightningstor.http.request_batching import WriteBatcher
from plasmacloud.lightningstor.http.server import serve_http
from plasmacloud.lightningstor.layout import DiskLayout
from plasmacloud.lightningstor.leader import LeaderConfig, LeaderJobs
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.quotas import Quotas
from plasmacloud.lightningstor.metrics import collect
from plasmacloud.lightningstor.records import Installation, ObjectDisk, ObjectServer
from plasmacloud.lightningstor.recovery.store_guard import StoreGuard, found_installation
from plasmacloud.lightningstor.recovery.store_link import Connect, link_store, metadata_store, publish_state
from plasmacloud.rpc.bulk import serve_bulk

_ROOT_VARIABLES: Final = (
    ("PLASMA_S3_ROOT_USER", "PLASMA_S3_ROOT_PASSWORD"),
    ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"),
    ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY"),
)
_LOOK_S: Final = 0.5
_IDENTITIES_S: Final = 60.0
"""How long a start waits for the IAM records, which say whether a restore has suspended the access keys."""
_SHARED_STORE, _OWN_STORE = 0.4, 0.9
"""The default share of the store's quota that object metadata may take."""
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
    jobs: LeaderConfig
    keys: Keyring
    proxies: TrustedProxies
    metadata_endpoints: tuple[str, ...]
    store_share: float | None
    log_objects: bool


def root_from_environment() -> AccessKey | None:
    """Return the root access key from the environment, or None if it is not set. Raises `ConfigError`."""
    for user, password in _ROOT_VARIABLES:
        if os.environ.get(user) or os.environ.get(password):
            if not os.environ.get(user) or len(os.environ.get(password, "")) < 8:
                raise ConfigError(f"set both {user} and {password}; the password needs at least 8 characters")
            return AccessKey(id=os.environ[user], secret=os.environ[password], user="root")
    return None


def read_master_keys(file: Path | None) -> Keyring:
    """Return the master keys from a file, or else from MinIO's variable. Raises `ConfigError`."""
    if file is not None:
        return read_keyring(read_text_file(file, "encryption key"), str(file))
    text = os.environ.get("MINIO_KMS_SECRET_KEY")
    return read_keyring(text, "MINIO_KMS_SECRET_KEY") if text else Keyring()


async def serve(main: Client, config: S3Config, connect: Connect) -> None:
    """Serve until cancelled. Raises `ConfigError`, `ClientError`, or `StorageError` when the last disk fails."""
    for address in (config.access.listen, config.peer.listen):  # clients are refused, not held, until it serves
        bind(address).close()
    await wait_for_store(lambda: check_release(main))
    if config.metadata_endpoints:
        await wait_for_store(lambda: link_store(main, connect, config.metadata_endpoints))
    while True:
        async with contextlib.AsyncExitStack() as stack:
            client = await wait_for_store(lambda: stack.enter_async_context(metadata_store(main, connect)))
            await _serve_store(stack, main, client, config)
        log.warning("the metadata store has been replaced or has lost records; registering again")


async def _serve_store(stack: contextlib.AsyncExitStack, main: Client, client: Client, config: S3Config) -> None:
    """Serve until the metadata store is replaced."""
    used_by = installation_of(config.directories)
    new = Installation(id=used_by or secrets.token_hex(8), secret=secrets.token_hex(32), copies=config.copies)
    has_data = bool(used_by) or (client is not main and bool((await main.get(records.DISKS, prefix=True)).kvs))
    if has_data and not used_by and not (await client.get(records.INSTALLATION)).kvs:
        raise ConfigError("the metadata store is empty, and so are this server's disks", hint="start the others first")
    installation = await wait_for_store(lambda: found_installation(client, new, has_data=has_data))
    if installation.copies != config.copies:
        raise ConfigError(f"all servers must use --copies {installation.copies}, as the first one did")
    secret = installation.secret.encode()
    mirror = await wait_for_store(lambda: stack.enter_async_context(client.mirror([records.CLUSTER])))
    registered = [disk for disk in DiskLayout(mirror.view).disks.values() if disk.server == config.name]
    disks = open_disks(stack, config.directories, registered, installation.id, mirror.revision)
    peers = DiskPeers(disks, mirror, secret, config.peer.client_tls)
    stack.callback(peers.close)
    share = config.store_share or (_SHARED_STORE if client is main else _OWN_STORE)
    guard = StoreGuard(client, peers, CatalogCopies(peers, config.copies), installation, share)
    stack.push_async_callback(guard.copies.close)
    server = _RunningServer(client, config, peers, guard)
    stack.push_async_callback(server.blobs.writer.close)
    await wait_for_store(lambda: guard.check(disks_s=30))  # before any other server can use these disks
    await wait_for_store(guard.measure)
    server.zone = await wait_for_store(lambda: read_zone(main, config.name))
    await mirror.reached(await wait_for_store(server.register), 30)  # or it would call an empty disk healed
    await stack.enter_async_context(
        serve_bulk(bind(config.peer.listen), peers.answer, secret, config.peer.server_tls, peers.memory)
    )
    backend = S3Backend(
        catalog=server.catalog,
        blobs=server.blobs,
        writers=WriteBatcher(),
        identities=await stack.enter_async_context(open_verifier_at_once(main, wait_s=_IDENTITIES_S)),
        root=config.root,
        region=config.region,
        domains=config.domains,
        peers=peers,
        keys=config.keys,
        proxies=config.proxies,
        quotas=Quotas(main, server.catalog),
        secret=secret,
        main=main,
    )
    gateway: S3Gateway = S3Gateway(
        backend,
        await stack.enter_async_context(open_audit(main, "s3")),
        Metrics(lambda: collect(gateway.answered, peers, guard.metadata_bytes)).render,
        log_objects=config.log_objects,
    )
    await stack.enter_async_context(
        serve_http(bind(config.access.listen), gateway.handle, refuse_head, config.access.tls)
    )
    log.info("serving S3", url=config.access.url, disks=len(disks))
    await run_until_first_ends(server.run(main), *([] if client is main else [server.report_to(main)]))


class _RunningServer:
    def __init__(self, client: Client, config: S3Config, peers: DiskPeers, guard: StoreGuard) -> None:
        self.catalog = Catalog(client, config.name, guard)
        self.blobs = Blobs(peers, config.copies)
        self._client = client
        self._config = config
        self._peers = peers
        self._guard = guard
        self._disks = list(peers.local.values())
        self._scrubbers = [
            Scrubber(disk, lambda: peers.layout.changed_at(records.SCRUB_WANTED), config.jobs.heal_bytes_per_s)
            for disk in self._disks
        ]
        self._reported = 0
        self.zone = ""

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
            wanted[own.id] = ObjectDisk(
                id=own.id, server=name, path=str(own.path), size_bytes=size, leaving=leaving, zone=self.zone
            )
        for disk in wanted.values():
            if disk != layout.disks.get(disk.id):
                key = records.DISKS + disk.id
                await self._client.put(key, rewrite(layout.view.get(key), disk))
        return (await self._client.put(records.HEAL_WANTED)).header.revision  # for what its last run left undone

    async def run(self, main: Client) -> None:
        """Run the background work until the metadata store is replaced."""
        jobs = LeaderJobs(
            self.catalog, self.blobs, self._peers, self._guard, self._config.keys, self._config.jobs, main
        )
        await run_until_first_ends(
            announce(self._client, records.SERVERS + self._config.name, self._describe, every_s=_LOOK_S),
            run_as_leader(self._client, records.ELECTION, self._config.name, jobs.lead),
            repeat("checking the metadata store", self._guard.check, 2 * _LOOK_S),
            repeat("measuring the metadata store", self._guard.measure, 2 * _LOOK_S),
            self._guard.replaced.wait(),
            repeat("requesting healing", self._report_shortfall, 2 * _LOOK_S),
            *(repeat("measuring a disk", disk.measure, _LOOK_S) for disk in self._disks),
            *(repeat("scrubbing", scrubber.step, _LOOK_S) for scrubber in self._scrubbers),
            repeat("reading the zone", lambda: self._follow_zone(main), REFRESH_S),
            keep_level(main),
            self._end_without_disks(),
        )

    async def report_to(self, main: Client) -> None:
        """Show this server, and as leader the whole installation, in a main store that does not hold the metadata."""

        async def publish(_: Leadership) -> None:
            await repeat("reporting to the main store", lambda: publish_state(main, self._client), 2 * _LOOK_S)

        await run_until_first_ends(
            announce(main, records.SERVERS + self._config.name, self._describe, every_s=_LOOK_S),
            run_as_leader(main, records.PREFIX.decode() + "reporter", self._config.name, publish),
        )

    def _describe(self) -> bytes:
        config = self._config
        free = {disk.id: -(-disk.free_bytes // _FREE_STEP) * _FREE_STEP for disk in self._disks if not disk.problem}
        working = [each.state for each, disk in zip(self._scrubbers, self._disks, strict=True) if not disk.problem]
        return encode_registration(
            ObjectServer(
                name=config.name,
                url=config.access.url,
                peer=str(config.peer.listen),
                free_bytes=free,
                hour=this_hour(),
                shortage=self._guard.shortage,
                key_ids=config.keys.ids,
                scrubbed=min((state.order for state in working), default=0),
            )
        )

    async def _follow_zone(self, main: Client) -> None:
        """Copy the machine's zone into the records of its disks, which starts a healing pass."""
        self.zone = await read_zone(main, self._config.name)
        layout = self._peers.layout
        for disk in layout.disks.values():
            if disk.server == self._config.name and disk.zone != self.zone:
                key, record = records.DISKS + disk.id, msgspec.structs.replace(disk, zone=self.zone)
                unchanged = mod_revision(key) == layout.changed_at(key)
                await self._client.txn(Txn().when(unchanged).then(put(key, rewrite(layout.view[key], record))))

    async def _report_shortfall(self) -> None:
        count = (
            self.blobs.writer.short_writes + self._guard.copies.short_writes + sum(disk.damaged for disk in self._disks)
        )
        if count != self._reported:
            await self._client.put(records.HEAL_WANTED)
            self._reported = count

    async def _end_without_disks(self) -> None:
        while True:
            if all(disk.problem for disk in self._disks):
                raise StorageError(f"{self._disks[0].path} has failed, and no disk is left: {self._disks[0].problem}")
            await asyncio.sleep(_LOOK_S)
