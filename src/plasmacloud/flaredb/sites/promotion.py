"""Promotion of a tenant, and the other operations that need only ChainFire."""

import time
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, Txn
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.flaredb.operations import read_map
from plasmacloud.flaredb.records import RegionMap, RemoteAccount
from plasmacloud.flaredb.sites.roles import SiteRecord
from plasmacloud.flaredb.sites.state import Link, flush_key, read_link

_POLL_S: Final = 0.1
_STORES_S: Final = 60.0


def account_of(link: Link) -> RemoteAccount:
    """Return the account at a tenant's destination. Raises `ConfigError` if it has none."""
    if link.account is None:
        name = link.tenant.name
        raise ConfigError(f"tenant {name} is not forwarded", hint=f"run: plasma flaredb tenant replicate {name} URL")
    return link.account


async def promote(client: Client, name: str) -> None:
    """Make a tenant the primary. Once this returns, no sample of an earlier primary can be written to it."""

    def begin_term(link: Link) -> Txn:
        return link.update(site=SiteRecord(term=link.site.next_term(link.tenant.identity, time.time())))

    await wait_for_stores(client, await _update(client, name, begin_term), "the tenant was promoted", _STORES_S)


async def clear_refusals(client: Client, name: str) -> None:
    await _update(client, name, lambda link: link.update(state=replace(link.state, refusals=())))


async def flush(client: Client, name: str, timeout_s: float) -> bool:
    """Wait until all samples that are acknowledged now have been forwarded or refused. Return False on timeout."""
    revision = (await client.put(flush_key(name))).header.revision

    async def is_flushed() -> bool:
        return (await read_link(client, name)).state.flushed >= revision

    return await poll(is_flushed, timeout_s)


async def wait_for_stores(client: Client, revision: int, outcome: str, timeout_s: float) -> RegionMap:
    """Wait until all online stores respect a site record, and have finished the writes that they admitted before it.

    Return the map that has shown this.
    """
    now = RegionMap({})

    async def all_respect_it() -> bool:
        nonlocal now
        now = await read_map(client)
        return all(store.site_revision >= revision for store in now.stores.values())

    if not await poll(all_respect_it, timeout_s):
        raise RegionUnavailable(f"{outcome}; a store has not finished its earlier writes", hint="repeat the command")
    return now


async def poll(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
    return await wait_until(condition, timeout_s, _POLL_S)


async def _update(client: Client, name: str, change: Callable[[Link], Txn]) -> int:
    for _ in range(20):
        if (result := await client.txn(change(await read_link(client, name)))).succeeded:
            return result.header.revision
    raise RegionUnavailable(f"too many concurrent updates of tenant {name}; nothing was changed")
