"""Send notifications. One elected instance sends them, and records what it has sent for its successor.

A failed delivery is retried for up to an hour, without delaying the other sinks.
"""

import asyncio
import contextlib
import smtplib
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from email.message import EmailMessage
from typing import Final, Protocol

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError, Leadership, Txn, put
from plasmacloud.common.http_api.http_client import Url, client_tls, fetch
from plasmacloud.operations.health.doctor_checks import run_checks
from plasmacloud.operations.health.doctor_inputs import gather_inputs
from plasmacloud.operations.health.overview import build_overview
from plasmacloud.operations.health.snapshot_watcher import SnapshotWatcher, follow
from plasmacloud.operations.notifications.rules import Notice, NotificationRules, NotifierState

TOLD: Final = "/plasmacloud/notices/v1/told"
_ELECTION: Final = "plasma-notices"
_EVERY_S: Final = 2.0
_EXAMINE_S: Final = 300.0
_SEND_S: Final = 10.0
_RETRY_FOR_S: Final = 3600.0
_MOST_WAITING: Final = 200

log = get_logger("notices")


class Sink(Protocol):
    """A destination for notifications. ``name`` appears in logs, so it must not contain secrets."""

    name: str

    async def send(self, notice: Notice, at: datetime) -> None:
        """Deliver a notification. Raises `PlasmaError` or ``OSError``."""


class Webhook:
    """POSTs a JSON object. Chat services such as Slack, Mattermost and Rocket.Chat display its ``text`` field."""

    def __init__(self, url: Url) -> None:
        self.name = f"webhook at {url.host}"  # the rest of a webhook URL is a secret
        self._url = url
        self._tls = client_tls() if url.secure else None

    async def send(self, notice: Notice, at: datetime) -> None:
        """Post a notification. Raises `PlasmaError`."""
        body = {"time": at.isoformat(timespec="seconds"), **msgspec.to_builtins(notice)}
        headers = {"content-type": "application/json"}
        answer = await fetch(
            "POST", self._url, body=msgspec.json.encode(body), headers=headers, timeout_s=_SEND_S, tls=self._tls
        )
        if not 200 <= answer.status < 300:
            raise PlasmaError(f"the webhook returned HTTP status {answer.status}")


class Mail:
    """Sends email through an SMTP server that needs no login, such as a local relay."""

    def __init__(self, to: Sequence[str], sender: str, host: str, port: int) -> None:
        self.name = f"mail to {', '.join(to)}"
        self._to, self._sender, self._host, self._port = to, sender, host, port

    async def send(self, notice: Notice, at: datetime) -> None:
        """Mail a notification. Raises ``OSError``, which includes smtplib's errors."""
        message = EmailMessage()
        message["Subject"] = " ".join(f"PlasmaCloud: {notice.text}".split())[:200]
        message["From"], message["To"], message["Date"] = self._sender, ", ".join(self._to), at
        command = f"\n\n    {notice.command}" if notice.command else ""
        message.set_content(f"{notice.text}{command}\n")
        await asyncio.to_thread(self._deliver, message)

    def _deliver(self, message: EmailMessage) -> None:
        with smtplib.SMTP(self._host, self._port, timeout=_SEND_S) as server:
            server.send_message(message)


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
            pause_s, until_s = 1.0, time.monotonic() + _RETRY_FOR_S
            while True:
                try:
                    await self._sink.send(notice, at)
                    break
                except (PlasmaError, OSError) as error:
                    again = time.monotonic() + pause_s < until_s
                    log.warning("notification delivery failed", to=self._sink.name, reason=str(error), again=again)
                    if not again:
                        break
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, 60.0)


async def run_notifier(client: Client, tls: TlsFiles | None, sinks: Sequence[Sink], identity: str) -> None:
    """Send notifications whenever this instance is the elected notifier, until cancelled."""
    outboxes = [_Outbox(sink) for sink in sinks]
    async with asyncio.TaskGroup() as tasks:
        for outbox in outboxes:
            tasks.create_task(outbox.run())
        while True:
            try:
                async with client.election(_ELECTION).lead(identity) as leadership, follow(client) as follower:
                    log.info("became the active notifier", identity=identity)
                    await leadership.during(_notify(client, tls, leadership, follower, outboxes))
            except ClientError as error:
                log.warning("waiting for the store", reason=str(error))
                await asyncio.sleep(1.0)


async def _notify(
    client: Client, tls: TlsFiles | None, leadership: Leadership, follower: SnapshotWatcher, outboxes: Sequence[_Outbox]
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
            troubles, examined_s = run_checks(await gather_inputs(client, tls)), now_s
        before = rules.told
        notices = rules.look(build_overview(follower.current()), troubles, now_s)
        if rules.told != before:
            kept = Txn().when(leadership.fence).then(put(TOLD, msgspec.json.encode(rules.told)))
            if not (await client.txn(kept)).succeeded:
                return  # another instance has taken over
        for notice in notices:
            log.info("sending notification", kind=notice.kind, text=notice.text)
            for outbox in outboxes:
                outbox.put(notice)
        await follower.changed(_EVERY_S)
        await asyncio.sleep(0.2)
