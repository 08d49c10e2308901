"""Election backends, selected by URL: ``postgres://…`` or ``etcd://host:port[,host:port …]``."""

from functools import partial

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.election.candidate import OpenSession, SessionCandidate
from plasmacloud.election.leadership import OnChange, OnKeepalive
from plasmacloud.election.timers import Timers

DEFAULT_ELECTION = "default"
POSTGRES_SCHEMES = ("postgres://", "postgresql://")
ETCD_SCHEME = "etcd://"
ETCD_CAMPAIGN_S = 0.2
"""Default polling interval for the lock on etcd or ChainFire, which have no lock queue to wait in."""


def open_backend(
    url: str,
    *,
    node_id: str,
    election: str = DEFAULT_ELECTION,
    timers: Timers | None = None,
    on_change: OnChange | None = None,
    on_keepalive: OnKeepalive | None = None,
) -> SessionCandidate:
    """Create a candidate for an election. It does not connect until `Candidate.run` is called.

    Raises `ConfigError` if the URL scheme is not supported, or if the node ID or election name is empty.
    """
    if not node_id or not election:
        raise ConfigError("the election name and the node ID must not be empty", hint="set --id and --election")
    timers = timers or Timers()
    opening: OpenSession
    if url.startswith(POSTGRES_SCHEMES):
        from plasmacloud.election.postgres_session import PostgresBackend, PostgresSession

        place = PostgresBackend(url, election=election, node_id=node_id, timers=timers)
        opening = partial(PostgresSession, place)
        return SessionCandidate(opening, node_id=node_id, timers=timers, on_change=on_change, on_keepalive=on_keepalive)
    if url.startswith(ETCD_SCHEME):
        from plasmacloud.election.etcd_session import EtcdBackend, EtcdSession

        if not timers.polls:
            timers = msgspec.structs.replace(timers, campaign=min(ETCD_CAMPAIGN_S, timers.demote_after / 2))
        store = EtcdBackend(url, election=election, node_id=node_id, timers=timers)
        opening = partial(EtcdSession, store)
        return SessionCandidate(opening, node_id=node_id, timers=timers, on_change=on_change, on_keepalive=on_keepalive)
    raise ConfigError(
        f"{url.partition('://')[0]!r} is not a supported election backend",
        hint="use postgres://user@host:5432/database or etcd://host:2379,host:2379",
    )
