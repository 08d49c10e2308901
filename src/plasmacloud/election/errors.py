"""Election errors.

`ElectionUnavailable` is transient: the candidate retries with backoff. `ElectionRefused` is permanent: an operator has
to change a setting, a password or a server, so the candidate stops and reports what to change. `StaleEpoch` is raised
by a guarded write whose epoch has been superseded.
"""

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.election.leadership import Epoch


class ElectionError(PlasmaError):
    """Base class of election errors."""


class ElectionUnavailable(ElectionError):
    """The backend is temporarily unavailable; the candidate retries."""

    exit_code = ExitCode.UNAVAILABLE


class NoAnswer(ElectionUnavailable):
    """The backend did not respond in time. It may be down, slow or partitioned."""


class NotPrimary(ElectionUnavailable):
    """The server is a standby. Its advisory locks are local, so they would not exclude other candidates."""


class ReadOnly(ElectionUnavailable):
    """The server is a primary, but the server, the database or the role is configured as read-only."""


class StoreFull(ElectionUnavailable):
    """The backend has run out of disk space, memory or connection slots."""

    exit_code = ExitCode.STORAGE


class EpochUncertain(ElectionUnavailable):
    """The new epoch was not confirmed in time. It may become visible later, but no node leads with it."""

    exit_code = ExitCode.OUTCOME_UNKNOWN


class ElectionRefused(ElectionError, ConfigError):
    """The backend cannot be used as configured; retrying does not help."""


class AccessDenied(ElectionRefused):
    """The password is wrong, the role is unknown, or the server's access rules forbid the connection."""


class MissingDatabase(ElectionRefused):
    """The database does not exist."""


class MissingPrivileges(ElectionRefused):
    """The role can connect but lacks privileges that an election needs."""


class ServerTooOld(ElectionRefused):
    """The server is too old to support the session timeouts that evict a frozen leader."""


class PoolerInTheWay(ElectionRefused):
    """A connection pooler spreads one client session over several server sessions, so its locks protect nothing."""


class DuplicateNode(ElectionRefused):
    """Another server with the same node ID joined the election first."""


class NoLeases(ElectionRefused):
    """The key-value store does not support leases."""


class StaleEpoch(ElectionError):
    """A guarded write was rejected because its epoch is no longer current. The write changed nothing.

    ``held`` is the epoch that the write used. ``current`` is the newest epoch, or ``None`` if the database does not
    know the election.
    """

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, election: str, held: Epoch, current: Epoch | None) -> None:
        newest = f"the election {election!r} is at {current}" if current else f"there is no election {election!r} here"
        super().__init__(
            f"epoch {held} is not current: {newest}",
            hint="this process is no longer the leader; stop the work and leave it to the new leader",
        )
        self.election = election
        self.held = held
        self.current = current
