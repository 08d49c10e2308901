"""Send notifications. One elected instance sends them, and records what it has sent for its successor.

Without the store there is no election, so every instance reports the loss of the store by itself. A failed
delivery is retried for up to an hour, without delaying the other sinks.
"""

import asyncio
import contextlib
import itertools
import socket
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import backoff_s
from plasmacloud.client import Client, ClientError, Leadership, Txn, put
from plasmacloud.common.http_api.http_client import Url, fetch
from plasmacloud.control.duties import TTL_S
from plasmacloud.control.silence import is_silent, until_resumed
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.health.published import overview_of
from plasmacloud.operations.health.snapshot_watcher import SnapshotWatcher, follow
from plasmacloud.operations.notifications.rules import Notice, NotificationRules, NotifierState, StoreOutage
from plasmacloud.operations.notifications.sinks import SEND_S, Sink

TOLD: Final = store_keys.NOTICES + "told"
_ELECTION: Final = "plasma-notices"
_EVERY_S: Final = 2.0
_EXAMINE_S: Final = 300.0
_HEARTBEAT_S: Final = 60.0
_RETRY_FOR_S: Final = 3600.0
_MOST_WAITING: Final = 200

log = get_logger("notices")


class _Outbox:
    """The delivery queue of one sink, oldest first."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink
        self._waiting: asyncio.Queue[tuple[Notice, datetime]] = asyncio.Queue(_MOST_WAITING)

    def put(self, notice: Notice) -> None:
        if self._waiting.full():
            oldest, _ = self._waiting.get_nowait()
            log.error("notification dropped: queue is full", to=self._sink.name, notice=oldest.text)
        self._waiting.put_nowait((notice, datetime.now(UTC)))

    async def run(self) -> None:
        while True:
            notice, at = await self._waiting.get()
            until_s = time.monotonic() + _RETRY_FOR_S
            for failures in itertools.count():
                pause_s = backoff_s(failures, 1.0, 60.0)
                try:
                    await self._sink.send(notice, at)
                    break
                except (PlasmaError, OSError) as error:
                    again = time.monotonic() + pause_s < until_s
                    log.warning("notification delivery failed", to=self._sink.name, reason=str(error), again=again)
                    if not again:
                        break
                await asyncio.sleep(pause_s)


async def run_notifier(
    client: Client, tls: TlsFiles | None, sinks: Sequence[Sink], identity: str, heartbeat: Url | None = None
) -> None:
    """Send notifications until cancelled. ``heartbeat`` is requested every minute while this instance is active."""
    looked = asyncio.Event()
    outboxes = [_Outbox(sink) for sink in sinks]
    async with asyncio.TaskGroup() as tasks:
        for outbox in outboxes:
            tasks.create_task(outbox.run())
        tasks.create_task(_watch_store(client, outboxes))
        if heartbeat is not None:
            tasks.create_task(_beat(heartbeat, looked))
        while True:
            try:
                await until_resumed(client)
                async with (
                    client.election(_ELECTION).lead(identity, failure_timeout_s(TTL_S)) as leadership,
                    follow(client) as follower,
                ):
                    log.info("became the active notifier", identity=identity)
                    await leadership.during(_notify(client, tls, leadership, follower, outboxes, looked))
            except ClientError as error:
                log.warning("waiting for the store", reason=str(error))
                await asyncio.sleep(1.0)


def _send(notices: Sequence[Notice], outboxes: Sequence[_Outbox]) -> None:
    for notice in notices:
        log.info("sending notification", kind=notice.kind, text=notice.text)
        for outbox in outboxes:
            outbox.put(notice)


async def _watch_store(client: Client, outboxes: Sequence[_Outbox]) -> None:
    """Report when linearizable reads, which need a quorum, stop and start working."""
    outage, silent = StoreOutage(socket.gethostname()), None
    while True:
        asked_s = time.monotonic()
        try:
            silent = await is_silent(client)
            answers = True
        except ClientError:
            answers = False
            if silent is None:  # The store has had no quorum since this process started.
                with contextlib.suppress(ClientError):
                    silent = await is_silent(client, serializable=True)
        if not silent:
            _send(outage.look(asked_s, time.monotonic(), answers=answers), outboxes)
        await asyncio.sleep(_EVERY_S)


async def _beat(url: Url, looked: asyncio.Event) -> None:
    while True:
        looked.clear()
        await looked.wait()
        try:
            if (status := (await fetch("GET", url, timeout_s=SEND_S, external=True)).status) >= 300:
                raise PlasmaError(f"it returned HTTP status {status}")
        except PlasmaError as error:
            log.warning("heartbeat failed", to=url.host, reason=str(error))
        await asyncio.sleep(_HEARTBEAT_S)


async def _notify(
    client: Client,
    tls: TlsFiles | None,
    leadership: Leadership,
    follower: SnapshotWatcher,
    outboxes: Sequence[_Outbox],
    looked: asyncio.Event,
) -> None:
    found = (await client.get(TOLD)).first
    told = None
    if found is not None:
        with contextlib.suppress(msgspec.MsgspecError):
            told = msgspec.json.decode(found.value, type=NotifierState)
    rules = NotificationRules(told, time.time_ns())
    troubles, examined_s = [], float("-inf")
    while not leadership.lost.is_set():
        now_s = time.monotonic()
        if now_s - examined_s >= _EXAMINE_S:
            findings = run_checks(await gather_inputs(client, tls))
            troubles, examined_s = [each for each in findings if not each.optional], now_s
        before = rules.told
        notices = rules.look(await overview_of(client, follower.current()), troubles, now_s)
        if rules.told != before:
            kept = Txn().when(leadership.fence).then(put(TOLD, msgspec.json.encode(rules.told)))
            if not (await client.txn(kept)).succeeded:
                return  # another instance has taken over
        _send(notices, outboxes)
        looked.set()
        await follower.changed(_EVERY_S)
        await asyncio.sleep(0.2)
