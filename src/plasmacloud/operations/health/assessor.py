"""The assessor: the one elected API server that assesses the cluster, and publishes the result for all others.

The assessment runs in a thread, because the event loop has to renew leases. An assessor that cannot finish a round in
time resigns. That deletes its records, so a change is either covered or the verdict is gone within a minute.
"""

import asyncio
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.base.waiting import Polling
from plasmacloud.client import Client, ClientError, Leadership, Txn, delete, put
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.published import encode_overview
from plasmacloud.operations.health.snapshot import PREFIXES, Snapshot
from plasmacloud.operations.health.snapshot_watcher import SnapshotWatcher, follow
from plasmacloud.vmc.api.metrics import cluster_page
from plasmacloud.vmc.model.assessment import FEW_VMS, OVERVIEW, SUMMARY, Summary, is_accessible
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS

ELECTION: Final = store_keys.ASSESSMENT + "assessor"
_ASSESSED: Final = tuple(sorted({it for it in PREFIXES if not it[:-1].startswith(PREFIXES)} - {SERVER_REPORTS}))
"""The records whose changes outdate an assessment. Reports of progress and usage wait for the next one."""
_TTL_S: Final = 10
_ROUND_S: Final = 20.0
_PAUSE_S: Final = 1.0
_RETRY_S: Final = 5.0
_RESTRICTED_S: Final = 600.0
_REFRESH_S: Final = 30.0
"""Ages and lags grow without any change in the store, so the assessment is also repeated at this interval."""

log = get_logger("assessor")


async def run_assessor(client: Client, identity: str) -> None:
    """Campaign, and publish assessments while elected, until cancelled."""
    logged = ""
    while True:
        try:
            if not await is_accessible(client):
                log.info("this server assesses the cluster at each scrape, because its store user is restricted")
                await asyncio.sleep(_RESTRICTED_S)
                continue
            async with client.election(ELECTION).lead(identity, failure_timeout_s(_TTL_S)) as leadership:
                log.info("became the assessor of the cluster")
                await leadership.during(_lead(client, leadership))
        except (ClientError, TimeoutError) as error:
            if (problem := str(error) or "this server has fallen behind the store") != logged:
                log.warning("cannot assess the cluster; retrying", problem=problem)
            logged = problem
        except Exception as error:  # The API must keep running.
            log.error("internal error in the assessment of the cluster; retrying", exc_info=error)
        await asyncio.sleep(_RETRY_S)


async def _lead(client: Client, leadership: Leadership) -> None:
    try:
        async with follow(client) as watcher:
            await run_until_first_ends(_publish(client, leadership, watcher), _check_lag(watcher))
    except Exception:
        # Each successor loads all records, and may fail for the same reason. They must not do so back to back.
        await client.txn(Txn().when(leadership.fence).then(delete(SUMMARY), delete(OVERVIEW)))
        await asyncio.sleep(_TTL_S)
        raise


async def _publish(client: Client, leadership: Leadership, watcher: SnapshotWatcher) -> None:
    loop, written, revision, outdated = asyncio.get_running_loop(), dict[str, bytes](), 0, asyncio.Event()
    lease = next((kv.lease for kv in await client.get(leadership.key)), 0)  # Without the key, the fence fails.
    outdated.set()
    watcher.mirror.subscribe(lambda keys: outdated.set() if any(it.startswith(_ASSESSED) for it in keys) else None)
    while True:
        began_s, revision = loop.time(), watcher.mirror.revision if outdated.is_set() else revision
        snapshot, keys = watcher.current(), sum(key.startswith(_ASSESSED) for key in watcher.mirror.view)
        term, polled = watcher.term.number, watcher.polled
        outdated.clear()
        async with asyncio.timeout(_ROUND_S):
            values = await asyncio.to_thread(_assess, snapshot, revision, keys, term)
            changed = [put(key, it, lease=lease) for key, it in values.items() if it != written.get(key)]
            if changed and not (await client.txn(Txn().when(leadership.fence).then(*changed))).succeeded:
                return
        written = values
        await asyncio.sleep(min(max(_PAUSE_S, 2 * (loop.time() - began_s)), _RETRY_S))
        await run_until_first_ends(outdated.wait(), _check_store(watcher, polled))


async def _check_store(watcher: SnapshotWatcher, assessed: object) -> None:
    """Wait until the store's health or term changes, or a refresh is due."""
    async for _ in Polling(_REFRESH_S, _PAUSE_S):
        if watcher.polled != assessed:
            return


async def _check_lag(watcher: SnapshotWatcher) -> None:
    """Raise `TimeoutError` once the mirror does not keep up. A silent watch alone proves nothing."""
    while True:
        await asyncio.sleep(_RETRY_S)
        await asyncio.wait_for(watcher.catch_up(_ROUND_S), 2 * _RETRY_S)


def _assess(snapshot: Snapshot, revision: int, keys: int, term: int) -> dict[str, bytes]:
    vms = len(snapshot.inventory.vms)
    metrics = cluster_page(snapshot.protections.losses, snapshot.networks, snapshot.site).decode()
    summary = Summary(revision=revision, prefixes=_ASSESSED, keys=keys, vms=vms, metrics=metrics)
    overview = encode_overview(snapshot, build_overview(snapshot), term) if vms > FEW_VMS else b""
    return {SUMMARY: msgspec.json.encode(summary), OVERVIEW: overview}
