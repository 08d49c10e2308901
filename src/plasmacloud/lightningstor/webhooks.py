"""The webhooks that receive bucket notifications, and delivery to them.

Only the operator registers URLs, so that S3 users cannot make the servers send requests to other addresses. An event
leaves the queue after a 2xx response, so it is delivered at least once, and in order for each key.
"""

import asyncio
import re
import ssl
import time
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, Txn, delete, exists, put
from plasmacloud.common.http_api.http_client import fetch, parse_url
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.events import queue_key
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.records import WEBHOOKS, Webhook
from plasmacloud.lightningstor.rules.notifications import SETTING, read_notifications

_ANSWER_S: Final = 10.0
_TURN_S: Final = 5.0
_LONGEST_PAUSE_S: Final = 30.0

log = get_logger("s3")


async def set_webhook(client: Client, webhook: Webhook) -> None:
    """Register a webhook, or change it and keep its queue. Raises `PlasmaError`."""
    if not re.fullmatch(r"[\w.-]{1,64}", webhook.name, re.ASCII):
        raise ConfigError("a webhook's name must be 1 to 64 letters, digits and . _ -")
    if not (webhook.token.isascii() and webhook.token.isprintable()):
        raise ConfigError("a webhook's token must be one line of ASCII text")
    parse_url(webhook.url)
    _tls(webhook)
    await write_settings(client, [], [put(WEBHOOKS + webhook.name.encode(), msgspec.json.encode(webhook))])


async def list_webhooks(client: Client) -> list[tuple[Webhook, int]]:
    """Return each webhook with the number of its undelivered events."""
    found = [msgspec.json.decode(kv.value, type=Webhook) for kv in await client.get(WEBHOOKS, prefix=True)]
    return [(each, (await client.get(queue_key(each.name), prefix=True, count_only=True)).count) for each in found]


async def remove_webhook(client: Client, name: str) -> None:
    """Remove a webhook that no bucket uses, with its undelivered events. Raises `PlasmaError`."""
    for bucket in await Catalog(client, records.OPERATOR).buckets():
        if SETTING in bucket.settings and name in {
            rule.webhook for rule in read_notifications(bucket.settings[SETTING])
        }:
            raise ConfigError(
                f"bucket {bucket.name} notifies {name}", hint="change its notification configuration first"
            )
    key = WEBHOOKS + name.encode()
    if not await write_settings(client, [exists(key)], [delete(key), delete(queue_key(name), prefix=True)]):
        raise ConfigError(f"there is no webhook {name}", hint="see plasma s3 webhook list")


class WebhookSender:
    """Delivers events for one term of leadership."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._pauses: dict[Webhook, tuple[float, float]] = {}  # after a failure: the pause, and when it ends

    async def step(self) -> None:
        """Deliver to all webhooks for a few seconds. Raises `ClientError`."""
        found = [msgspec.json.decode(kv.value, type=Webhook) for kv in await self._client.get(WEBHOOKS, prefix=True)]
        await asyncio.gather(*(self._turn(each) for each in found))

    async def _turn(self, webhook: Webhook) -> None:
        pause_s, until_s = self._pauses.get(webhook, (0.0, 0.0))
        if (began_s := time.monotonic()) < until_s:
            return
        try:
            while time.monotonic() - began_s < _TURN_S and await self._deliver_page(webhook, began_s + _TURN_S):
                pause_s = 0.0
        except PlasmaError as error:
            if not pause_s:
                log.warning("cannot deliver a notification; retrying", webhook=webhook.name, problem=str(error))
            pause_s = min(_LONGEST_PAUSE_S, 2 * pause_s or 0.5)
            self._pauses[webhook] = pause_s, time.monotonic() + pause_s
        else:
            self._pauses.pop(webhook, None)

    async def _deliver_page(self, webhook: Webhook, until_s: float) -> bool:
        if not (page := (await self._client.get(queue_key(webhook.name), prefix=True, limit=50)).kvs):
            return False
        url, tls, delivered = parse_url(webhook.url), _tls(webhook), []
        token = webhook.token if " " in webhook.token else f"Bearer {webhook.token}"
        headers = {"authorization": token} if webhook.token else {}
        try:
            for kv in page:
                answer = await fetch(
                    "POST", url, body=kv.value, headers=headers, timeout_s=_ANSWER_S, tls=tls, external=True
                )
                if not 200 <= answer.status < 300:
                    raise PlasmaError(f"{url.netloc} answered with status {answer.status}")
                delivered.append(kv.key)
                if time.monotonic() > until_s:
                    break
        finally:
            if delivered:
                await self._client.txn(Txn().then(*map(delete, delivered)))
        return True


def _tls(webhook: Webhook) -> ssl.SSLContext | None:
    try:
        return ssl.create_default_context(cadata=webhook.authority) if webhook.authority else None
    except (ssl.SSLError, TypeError, ValueError):
        raise ConfigError("the webhook's CA file holds no certificate in PEM format") from None
