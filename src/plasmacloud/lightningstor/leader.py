"""The background jobs of the elected server. All of them stop while writes are suspended, except for a rebuild."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.client import Client, Leadership, Txn, missing, put
from plasmacloud.control.duties import agreed_ms, repeat
from plasmacloud.control.silence import until_resumed
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.data.blobs import Blobs
from plasmacloud.lightningstor.data.garbage import advance_epoch, empty_trash
from plasmacloud.lightningstor.data.healer import Healer
from plasmacloud.lightningstor.data.peers import DiskPeers
from plasmacloud.lightningstor.encryption import Keyring
from plasmacloud.lightningstor.expiry import expire
from plasmacloud.lightningstor.metadata import entries
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.records import CatalogState, Rebuild, now_ms
from plasmacloud.lightningstor.recovery.catalog_sync import CatalogSync
from plasmacloud.lightningstor.recovery.rebuild import Rebuilder
from plasmacloud.lightningstor.recovery.store_guard import StoreGuard
from plasmacloud.lightningstor.sites.replicator import BucketReplicator
from plasmacloud.lightningstor.webhooks import WebhookSender

_LOOK_S: Final = 0.5


class LeaderConfig(NamedTuple):
    """The settings of the background jobs; see `plasma s3 serve --help`."""

    heal_after_s: float
    heal_bytes_per_s: int
    trash_s: float
    quarantine_s: float
    abandoned_s: float


class LeaderJobs:
    """Runs the jobs whenever this server is the leader. ``main`` is a client of the cluster's main store."""

    def __init__(
        self,
        catalog: Catalog,
        blobs: Blobs,
        peers: DiskPeers,
        guard: StoreGuard,
        keys: Keyring,
        config: LeaderConfig,
        main: Client,
    ) -> None:
        self._catalog, self._blobs, self._peers, self._guard = catalog, blobs, peers, guard
        self._keys, self._config = keys, config
        self._client, self._main = catalog.client, main
        self._expired_ms = 0

    async def lead(self, leadership: Leadership) -> None:
        """Run for one term of leadership."""
        await repeat("running the leader's jobs", lambda: self._run_state(leadership), 0.1)

    async def _run_state(self, leadership: Leadership) -> None:
        """Do what the current catalog state calls for, until it changes."""
        await self._guard.check()
        state = self._guard.state
        for kv in await self._client.get(records.REBUILD):
            if not (request := msgspec.json.decode(kv.value, type=Rebuild)).finished:
                await Rebuilder(self._client, leadership, self._guard.copies, request).run(self._peers.layout)
                return
        if state.hold:
            await self._until_changed(state)
        else:
            await run_until_first_ends(self._until_changed(state), self._run_jobs(leadership, state))

    async def _until_changed(self, state: CatalogState) -> None:
        while True:
            await asyncio.sleep(_LOOK_S / 2)
            request = self._peers.layout.rebuild
            if self._guard.state != state or (request is not None and not request.finished):
                return

    async def _run_jobs(self, leadership: Leadership, state: CatalogState) -> None:
        client, config, peers = self._client, self._config, self._peers

        async def guarded(what: str, step: Callable[[], Awaitable[object]], every_s: float) -> None:
            async def checked() -> None:
                if await self._guard.confirm() == state:
                    await step()

            await repeat(what, checked, every_s)

        async def unless_silent(what: str, step: Callable[[], Awaitable[object]], every_s: float) -> None:
            async def once_resumed() -> None:
                await until_resumed(self._main)
                await guarded(what, step, every_s)

            await repeat(what, once_resumed, every_s)

        async def replicate() -> None:
            async with contextlib.aclosing(BucketReplicator(self._catalog, self._blobs, self._keys)) as replicator:
                await unless_silent("replication", replicator.step, 1.0)

        sync = CatalogSync(client, self._guard.copies, state, self._keys)
        healer = Healer(
            client,
            leadership,
            peers,
            copies=self._blobs.copies,
            grace_s=config.heal_after_s,
            bytes_per_s=config.heal_bytes_per_s,
            quarantine_s=config.quarantine_s,
            sync_catalog=sync.run if state.enabled else None,
            master_keys=sync.master_keys,
        )
        await run_until_first_ends(
            guarded("healing", healer.step, _LOOK_S),
            guarded("copying the catalog to the disks", sync.follow if state.enabled else self._enable, _LOOK_S),
            guarded(
                "emptying the trash", lambda: empty_trash(client, peers, config.trash_s), min(10.0, config.trash_s)
            ),
            guarded("advancing the epoch", lambda: advance_epoch(client), 600.0),
            unless_silent("expiry", lambda: self._expire(state), 10.0),
            replicate(),
            unless_silent("sending notifications", WebhookSender(client).step, _LOOK_S),
        )

    async def _enable(self) -> None:
        """Start the catalog for the data of release 0.2.0, which had none, once all disks are online."""
        layout = self._peers.layout
        if layout.servers and layout.servers.keys() >= {
            disk.server for disk in layout.disks.values() if not disk.leaving
        }:
            state = put(records.CATALOG, msgspec.json.encode(CatalogState(enabled=True, since_ms=now_ms())))
            marks = entries.bookkeeping(records.OPERATOR, [])
            await self._client.txn(Txn().when(missing(records.CATALOG)).then(state, put(records.HEAL_WANTED), *marks))

    async def _expire(self, state: CatalogState) -> None:
        at_ms = agreed_ms(server.hour for server in self._peers.layout.servers.values())
        if at_ms != self._expired_ms and self._blobs.has_machines():
            idle_ms = int(self._config.abandoned_s * 1000)  # uploads from before an upgrade get the full time
            await expire(self._catalog, at_ms, idle_ms if state.enabled and state.since_ms + idle_ms <= at_ms else 0)
            self._expired_ms = at_ms
