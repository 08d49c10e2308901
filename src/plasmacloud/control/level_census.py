"""Derives from the services' own records which servers the cluster has, and which release level each accepts.

A server states its level in its leased registration, so it withdraws simply by starting the previous release. An
offline server may return with either release, and therefore accepts nothing.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from plasmacloud.base import store_keys
from plasmacloud.base.release_levels import release_of
from plasmacloud.base.store_keys import (
    DRAINED_METRICS,
    HOSTS,
    LIVE_APIS,
    LIVE_HOSTS,
    LIVE_MACHINES,
    LIVE_METRICS,
    LIVE_NETWORK,
    LIVE_OBJECTS,
    LIVE_STORAGE,
    MACHINES,
    METRICS_STORES,
    NETWORK_HOSTS,
    OBJECT_DISKS,
    POOL_DIRECTORIES,
    REPLICAS,
    TENANTS,
)
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get

PREFIX: Final = store_keys.RELEASE
LEVEL_KEY: Final = PREFIX + "level"
"""The cluster's level as a decimal number."""

API_LEVELS: Final = LIVE_APIS + "levels/"
"""An announcement holds only a URL, so its server states the level under this prefix, on the same lease."""

REGISTRATIONS: Final = (
    LIVE_MACHINES,
    HOSTS,
    LIVE_HOSTS,
    LIVE_STORAGE,
    LIVE_NETWORK,
    LIVE_OBJECTS,
    LIVE_METRICS,
    LIVE_APIS,
)
"""The prefixes that show the running servers."""
MEMBERSHIPS: Final = (
    MACHINES,
    POOL_DIRECTORIES,
    REPLICAS,
    NETWORK_HOSTS,
    OBJECT_DISKS,
    METRICS_STORES,
    DRAINED_METRICS,
    TENANTS,
)
"""The further prefixes that show the offline servers."""

UNSTATED_LEVEL: Final = 4
"""The last level whose release stated none."""
_STORE_IDS: Final = 1 << 26
"""The low bits of a FlareDB replica's ID identify its store."""

View = Mapping[str, KeyValue]


class Participant(NamedTuple):
    """A server, named after its machine if that is known. An offline server has no ``level`` and no ``lease``."""

    name: str
    level: int | None = None
    lease: int = 0

    def __str__(self) -> str:
        release = "offline" if self.level is None else release_of(self.level)
        return f"{self.name} ({release}{' or earlier' if self.level == UNSTATED_LEVEL else ''})"


async def read_view(client: Client, prefixes: Iterable[str]) -> tuple[View, int]:
    """Return the keys with these prefixes, and the revision at which they were all read. Raises `ClientError`."""
    answer = await client.txn(Txn().then(*(get(prefix, prefix=True) for prefix in prefixes)))
    ranges = (each for each in answer.responses if isinstance(each, RangeResult))
    return {kv.key.decode(errors="replace"): kv for each in ranges for kv in each}, answer.header.revision


def participants(view: View) -> list[Participant]:
    """Return the running and the offline servers. A running `plasma server` speaks for its stopped roles."""
    supervised = _below(view, LIVE_MACHINES)
    return [each for each in _servers(view) if each.level is not None or each.name not in supervised]


def _servers(view: View) -> Iterator[Participant]:
    disks = map(fields_of, _below(view, OBJECT_DISKS).values())
    for prefix, members in (
        (LIVE_MACHINES, set(_below(view, MACHINES))),
        (LIVE_NETWORK, set(_below(view, NETWORK_HOSTS))),
        (LIVE_OBJECTS, {str(disk["server"]) for disk in disks if "server" in disk}),
        (LIVE_METRICS, _metrics_stores(view)),
    ):
        for key, kv in _below(view, prefix).items():
            name = str(fields_of(kv).get("name", key))
            members.discard(name)
            yield Participant(name, stated_level(kv), kv.lease)
        yield from map(Participant, members)
    yield from _hosts(view)
    yield from _storage_servers(view)
    levels = {kv.lease: int(kv.value) for kv in _below(view, API_LEVELS).values() if kv.value.isdigit()}
    for key, kv in _below(view, LIVE_APIS).items():
        if not (LIVE_APIS + key).startswith(API_LEVELS):
            yield Participant(key.partition("/")[2], levels.get(kv.lease, UNSTATED_LEVEL), kv.lease)


def _metrics_stores(view: View) -> set[str]:
    """Return the stores that may return. Their records outlive a drain, and the removal of their machine."""
    regions = (region for kv in _below(view, TENANTS).values() for region in fields_of(kv).get("regions", ()))
    with_replicas = {member % _STORE_IDS for region in regions for member in region["members"]}
    machines = _below(view, MACHINES)
    return {
        name
        for name, kv in _below(view, METRICS_STORES).items()
        if fields_of(kv).get("id") in with_replicas or not (machines or DRAINED_METRICS + name in view)
    }


def _hosts(view: View) -> Iterator[Participant]:
    for name, kv in _below(view, HOSTS).items():
        alive = view.get(LIVE_HOSTS + name)
        if alive is not None and fields_of(alive).get("incarnation") == fields_of(kv).get("incarnation"):
            yield Participant(name, stated_level(kv), alive.lease)
        else:
            yield Participant(name)


def _storage_servers(view: View) -> Iterator[Participant]:
    members = {key.partition(":/")[0] for key in _below(view, POOL_DIRECTORIES)}
    for disk in map(fields_of, _below(view, REPLICAS).values()):
        if not disk.get("deleted"):
            members.update(filter(None, (disk.get("server"), disk.get("replica"), *disk.get("others", ()))))
    for key, kv in _below(view, LIVE_STORAGE).items():
        server, name = fields_of(kv), key.partition("/")[2]
        address = str(server.get("address", name))
        members -= {name, server.get("host"), address.rpartition(":")[0].strip("[]")}
        yield Participant(server.get("host") or address, stated_level(kv), kv.lease)
    yield from map(Participant, members)


def stated_level(kv: KeyValue) -> int:
    """Return the level that a server has stated in its record."""
    level = fields_of(kv).get("release_level")
    return level if isinstance(level, int) else UNSTATED_LEVEL


def _below(view: View, prefix: str) -> dict[str, KeyValue]:
    return {key.removeprefix(prefix): kv for key, kv in view.items() if key.startswith(prefix)}


def fields_of(kv: KeyValue) -> dict[str, Any]:
    """Return the fields of a JSON record, or none if it is damaged."""
    return decode_or_none(kv, dict[str, Any]) or {}
