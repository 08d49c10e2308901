"""The Raft term in which each host's lease was last renewed.

A new leader of the store gives every lease its full TTL, so after a power cut, the leases of hosts that are still off
exist again. The controller must respect them, but they are no evidence that anything runs. etcd's API does not tell
whether a lease has been renewed, so each keeper writes that at ``lease-terms/HOST``, once per term and on its lease.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.address import parse_address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.reachability import is_reachable
from plasmacloud.base.waiting import Polling
from plasmacloud.client import KeyValue, RequestRefused, Txn, mod_revision, put
from plasmacloud.vmc.model.inventory import View
from plasmacloud.vmc.model.records import ALIVE, HOSTS, HostRecord, decode_record

if TYPE_CHECKING:
    from plasmacloud.client import Client

LEASE_TERMS: Final = store_keys.VMC + "lease-terms/v1/"
"""This is outside `records.PREFIX`, so that a leader change does not wake every host once for every other."""
RENEW_EVERY_S: Final = 1.0
"""The longest interval between a keeper's renewals, however long its lease is."""
RENEWED_WITHIN_S: Final = 3.0
"""How long a live keeper may need to find a new leader, renew its lease and record that."""


class Term(NamedTuple):
    """A Raft term. A restored store has another cluster ID, and begins its terms again."""

    cluster_id: int = 0
    number: int = 0


async def record_term(client: "Client", host: str, lease_id: int, term: Term) -> bool:
    """Record a renewal, and return whether that is done. A delayed write cannot replace it. Raises `ClientError`."""
    key = LEASE_TERMS + host
    stored = (await client.get(key, timeout=RENEW_EVERY_S)).first
    txn = Txn().when(mod_revision(key) == (stored.mod_revision if stored else 0))
    try:
        write = put(key, msgspec.json.encode(term), lease=lease_id)
        return (await client.txn(txn.then(write), timeout=RENEW_EVERY_S)).succeeded
    except RequestRefused:  # A full store still deletes, and a lease without a record counts.
        await client.delete(key, timeout=RENEW_EVERY_S)
        return True


def unrenewed_hosts(records: Iterable[KeyValue], term: Term) -> set[str]:
    """Return the hosts whose lease was last renewed before ``term``. A lease without a record counts."""
    hosts = set()
    for kv in records:
        with contextlib.suppress(msgspec.MsgspecError):
            renewed = msgspec.json.decode(kv.value, type=Term)
            if term.number and (renewed.cluster_id != term.cluster_id or renewed.number < term.number):
                hosts.add(kv.key.decode(errors="replace").removeprefix(LEASE_TERMS))
    return hosts


def without_unrenewed(view: View, term: Term) -> View:
    """Return the view without the leases that were last renewed before ``term``."""
    hosts = unrenewed_hosts((kv for key, kv in view.items() if key.startswith(LEASE_TERMS)), term)
    hidden = {ALIVE + host for host in hosts}
    return {key: kv for key, kv in view.items() if key not in hidden} if hidden else view


async def wait_for_renewals(client: "Client", within_s: float = RENEWED_WITHIN_S) -> tuple[Term, set[str]]:
    """Give live hosts time to renew after an election. Return the term and the other hosts. Raises `ClientError`.

    The death of a machine is the usual reason for an election, so hosts that are off the network are not awaited.
    """
    term, hosts, offline = Term(), set[str](), None
    async for _ in Polling(within_s, 0.1):
        stored = await client.get(LEASE_TERMS, prefix=True)
        term = Term(stored.header.cluster_id, stored.header.raft_term)
        hosts = unrenewed_hosts(stored, term)
        if hosts and within_s and offline is None:
            offline = await _offline_hosts(client)
        if hosts <= (offline or set()):
            break
    return term, hosts


async def _offline_hosts(client: "Client") -> set[str]:
    """Return the hosts whose machines do not answer. If most do not, the caller may just have no route to them."""
    addresses = {}
    for kv in await client.get(HOSTS, prefix=True):
        with contextlib.suppress(msgspec.MsgspecError, ConfigError):
            record = decode_record(kv.value, HostRecord)
            addresses[record.name] = parse_address(record.console)
    answers = await asyncio.gather(*map(is_reachable, addresses.values()))
    offline = {name for name, answered in zip(addresses, answers, strict=True) if not answered}
    return offline if 2 * len(offline) <= len(addresses) else set()
