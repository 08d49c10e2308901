"""The progress of a tenant's forwarding, and a consistent read of all records that belong to it."""

import re
from dataclasses import dataclass
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.flaredb.errors import NoSuchTenant, RegionUnavailable
from plasmacloud.flaredb.records import CURSORS, FORWARDING, REMOTES, SITES, TENANTS, RemoteAccount, Tenant
from plasmacloud.flaredb.sites.roles import Role, SiteRecord, Term

T = TypeVar("T")
_MAX_REASONS: Final = 20
_DETAILS: Final = re.compile(r"; for example .*|\{.*|\d+|(?<= of )\S+")


class Refusal(msgspec.Struct, frozen=True, kw_only=True):
    """Samples that the destination refused permanently, all with timestamps from ``first_ms`` to ``last_ms``.

    Unless it is ``exact``, the count covers whole requests, of which the destination may have kept a part.
    """

    reason: str
    samples: int
    first_ms: int
    last_ms: int
    exact: bool = True


class Sentinel(msgspec.Struct, frozen=True):
    """A sample that a Prometheus destination has stored. If it disappears, the destination has lost its data."""

    key: bytes
    at_ms: int


class ForwardState(msgspec.Struct, frozen=True, kw_only=True):
    """What a destination has received: every sample up to the log ``positions`` that is older than ``backfill_ms``."""

    account_revision: int = 0
    term: Term = Term()
    source: int = 0
    destination: int = 0
    """The identity of a FlareDB destination."""
    newer_destination: int = 0
    """The identity of the destination that the tenant had before it was restored from a backup."""
    sentinel: Sentinel | None = None
    positions: dict[int, int] = {}
    """A log index for each region ID. There are none before the first step."""
    backfill_ms: int | None = None
    newest_ms: int = -1
    """The highest timestamp that was sent."""
    complete_s: float = 0.0
    """The time up to which the destination is complete, apart from the refusals."""
    flushed: int = 0
    """The revision of the last flush request that has been served."""
    refusals: tuple[Refusal, ...] = ()
    error: str = ""

    def with_refusal(self, new: Refusal) -> "ForwardState":
        """Add a refusal to the entry with a similar reason, or to a last entry for all other reasons."""
        entries = {_DETAILS.sub("", each.reason): each for each in self.refusals}
        if (kind := _DETAILS.sub("", new.reason)) not in entries and len(entries) >= _MAX_REASONS:
            new = replace(new, reason=(kind := "other reasons; see the logs"))
        if old := entries.get(kind):
            first_ms, last_ms = min(old.first_ms, new.first_ms), max(old.last_ms, new.last_ms)
            samples, exact = old.samples + new.samples, old.exact and new.exact
            new = replace(new, samples=samples, first_ms=first_ms, last_ms=last_ms, exact=exact)
        return replace(self, refusals=tuple((entries | {kind: new}).values()))


def flush_key(name: str) -> str:
    """Return the key whose update asks the forwarder to confirm that all earlier writes have been sent."""
    return f"{CURSORS}{name}/flush"


@dataclass(frozen=True)
class Link:
    """The records of one tenant's forwarding, as of one revision of ChainFire."""

    tenant: Tenant
    account: RemoteAccount | None
    site: SiteRecord
    state: ForwardState
    stored: dict[str, KeyValue]

    def _revision(self, key: str) -> int:
        return self.stored[key].mod_revision if key in self.stored else 0

    @property
    def role(self) -> Role:
        return self.site.role(self.tenant.identity)

    @property
    def account_revision(self) -> int:
        return self._revision(REMOTES + self.tenant.name)

    @property
    def flush_revision(self) -> int:
        return self._revision(flush_key(self.tenant.name))

    def update(self, *, site: SiteRecord | None = None, state: ForwardState | None = None) -> Txn:
        """Return a transaction that writes records, if neither they nor the term and destination have changed."""
        name = self.tenant.name
        writes = {key: value for key, value in ((SITES + name, site), (FORWARDING + name, state)) if value is not None}
        unchanged = (mod_revision(key) == self._revision(key) for key in {SITES + name, REMOTES + name, *writes})
        return (
            Txn()
            .when(*unchanged)
            .then(*(put(key, rewrite(self.stored.get(key), value)) for key, value in writes.items()))
        )


async def read_link(client: Client, name: str) -> Link:
    """Read a tenant's forwarding records. Raises `MetricsError` unless the tenant exists and has regions."""
    keys = [TENANTS + name, REMOTES + name, SITES + name, FORWARDING + name, flush_key(name)]
    result = await client.txn(Txn().then(*map(get, keys)))
    stored = [each.first for each in result.responses if isinstance(each, RangeResult)]
    if (tenant := _decode(stored[0], Tenant)) is None:
        raise NoSuchTenant(name)
    if not tenant.regions:
        raise RegionUnavailable(f"tenant {name} is waiting for {tenant.copies} stores")
    return Link(
        tenant,
        _decode(stored[1], RemoteAccount),
        _decode(stored[2], SiteRecord) or SiteRecord(),
        _decode(stored[3], ForwardState) or ForwardState(),
        {key: each for key, each in zip(keys, stored, strict=True) if each is not None},
    )


def _decode(stored: KeyValue | None, kind: type[T]) -> T | None:
    return None if stored is None else msgspec.json.decode(stored.value, type=kind)
