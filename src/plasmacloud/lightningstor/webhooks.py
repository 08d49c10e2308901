"""The webhooks that receive bucket notifications, and delivery to them.

Only the operator registers URLs, so that S3 users cannot make the servers send requests to other addresses. An event
leaves the queue after a 2xx response, so it is delivered at least once, and in order for each key.
"""

import asyncio
import re
import ssl
import time
from collections.abc import Callable
from typing import Any, Final

import msgspec

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.waiting import backoff_s
from plasmacloud.client import Client, Txn, delete, exists, mod_revision, put
from plasmacloud.client.ops import Compare
from plasmacloud.common.http_api.http_client import fetch, parse_url, trusting
from plasmacloud.control.cluster_level import require
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.identity.records import DEFAULT_PROJECT, PROJECTS
from plasmacloud.lightningstor import records
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.metadata.catalog import Catalog
from plasmacloud.lightningstor.metadata.events import queue_key
from plasmacloud.lightningstor.metadata.settings import write_settings
from plasmacloud.lightningstor.records import WEBHOOKS, Bucket, Webhook
from plasmacloud.lightningstor.rules.notifications import SETTING, read_notifications

_ANSWER_S: Final = 10.0
_TURN_S: Final = 5.0
_LONGEST_PAUSE_S: Final = 30.0

log = get_logger("s3")


async def set_webhook(client: Client, name: str, main: Client, **changes: Any) -> None:
    """Register a webhook for the project ``default``, or change the given fields of one. Raises `PlasmaError`.

    ``main`` is the store that holds the projects.
    """
    if not re.fullmatch(r"[\w.-]{1,64}", name, re.ASCII):
        raise ConfigError("a webhook's name must be 1 to 64 letters, digits and . _ -")
    key = WEBHOOKS + name.encode()
    if (stored := (await client.get(key)).first) is not None:
        before = msgspec.json.decode(stored.value, type=Webhook)
    elif "url" in changes:
        before = Webhook(name=name, url="", projects=(DEFAULT_PROJECT,))
    else:
        raise ConfigError(f"there is no webhook {name}", hint="pass a URL to register it")
    webhook = msgspec.structs.replace(before, **changes)
    if not (webhook.token.isascii() and webhook.token.isprintable()):
        raise ConfigError("a webhook's token must be one line of ASCII text")
    parse_url(webhook.url)
    _tls(webhook)
    for project in sorted({*webhook.projects} - {*before.projects, "*", DEFAULT_PROJECT}):
        if not (await main.get(PROJECTS + project)).kvs:
            raise ConfigError(f"there is no project {project}", hint="see plasma iam project list")
    if "*" not in webhook.projects:
        await require(main, "webhook-projects")
    unused = await _check_unused(client, name, lambda bucket: not webhook.serves(bucket.project))
    unchanged = mod_revision(key) == (0 if stored is None else stored.mod_revision)
    if not await write_settings(client, [unchanged, unused], [put(key, rewrite(stored, webhook))]):
        raise ConfigError(f"the webhook {name} or a bucket was changed by another request", hint="try again")


async def check_webhooks(client: Client, configuration: str, project: str) -> None:
    """Raise `S3Error` unless a project may use every webhook of a notification configuration."""
    for name in sorted({rule.webhook for rule in read_notifications(configuration)}):
        stored = (await client.get(WEBHOOKS + name.encode())).first
        if stored is None or not msgspec.json.decode(stored.value, type=Webhook).serves(project):
            problem = f"the project {project} has no webhook {name}"
            raise S3Error("InvalidArgument", f"{problem}; an operator adds it with plasma s3 webhook set --project")


async def _check_unused(client: Client, name: str, by: Callable[[Bucket], bool]) -> Compare:
    """Raise `ConfigError` if such a bucket notifies a webhook. Return the comparison that no bucket has changed."""
    revision = (await client.get(records.BUCKETS)).header.revision
    for bucket in filter(by, await Catalog(client, records.OPERATOR).buckets()):
        if SETTING in bucket.settings and any(
            it.webhook == name for it in read_notifications(bucket.settings[SETTING])
        ):
            raise ConfigError(
                f"bucket {bucket.name} notifies {name}", hint="change its notification configuration first"
            )
    return mod_revision(records.BUCKETS, prefix=True) < revision + 1


async def list_webhooks(client: Client) -> list[tuple[Webhook, int]]:
    """Return each webhook with the number of its undelivered events."""
    found = [msgspec.json.decode(kv.value, type=Webhook) for kv in await client.get(WEBHOOKS, prefix=True)]
    return [(each, (await client.get(queue_key(each.name), prefix=True, count_only=True)).count) for each in found]


async def remove_webhook(client: Client, name: str) -> None:
    """Remove a webhook that no bucket uses, with its undelivered events. Raises `PlasmaError`."""
    await _check_unused(client, name, lambda _: True)
    key = WEBHOOKS + name.encode()
    if not await write_settings(client, [exists(key)], [delete(key), delete(queue_key(name), prefix=True)]):
        raise ConfigError(f"there is no webhook {name}", hint="see plasma s3 webhook list")


class WebhookSender:
    """Delivers events for one term of leadership."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._pauses: dict[Webhook, tuple[int, float]] = {}  # the failures in a row, and the end of the pause

    async def step(self) -> None:
        """Deliver to all webhooks for a few seconds. Raises `ClientError`."""
        found = [msgspec.json.decode(kv.value, type=Webhook) for kv in await self._client.get(WEBHOOKS, prefix=True)]
        await asyncio.gather(*(self._turn(each) for each in found))

    async def _turn(self, webhook: Webhook) -> None:
        failures, until_s = self._pauses.get(webhook, (0, 0.0))
        if (began_s := time.monotonic()) < until_s:
            return
        try:
            while time.monotonic() - began_s < _TURN_S and await self._deliver_page(webhook, began_s + _TURN_S):
                failures = 0
        except PlasmaError as error:
            if not failures:
                log.warning("cannot deliver a notification; retrying", webhook=webhook.name, problem=str(error))
            self._pauses[webhook] = failures + 1, time.monotonic() + backoff_s(failures, 0.5, _LONGEST_PAUSE_S)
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
        return trusting(webhook.authority) if webhook.authority else None
    except (ssl.SSLError, TypeError, ValueError):
        raise ConfigError("the webhook's CA file holds no certificate in PEM format") from None
