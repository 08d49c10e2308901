"""The version of a cluster: what may be in its log and its state, so that every member understands all of it.

A member that meets a command it does not know cannot apply it, and one that skipped it would hold other data than the
rest. So what a cluster uses is not decided by the program that happens to run on a member, but by a number in the
replicated membership (`cluster_state`), which a snapshot brings along:

1. Founded by plasmacloud 0.1.0. Every member writes what 0.1.0 can read, in the log, the state and the data directory,
   so that members of both versions work together and one can go back.
2. Has leases, users and roles. Members of 0.1.0 are refused before a frame passes, and do not open its data.

It rises by itself, one at a time (`version_tasks`): a command in the log, `RaiseVersion`, takes effect for all members
at the same index, and decides from the next entry on. The leader proposes it when every member, learners too, is
connected to it and has said in the handshake that it is ready for the next version (`rpc.peer.release`). Members of
0.1.0 say nothing, so they are not. A member may go back to an older program until then. One that does so in the moment
of the raise stops at that command, with all its data, until the newer program is started again.

Who has applied the raise uses what is new, and whoever leads then has the raise in its log already: so in the log, too,
everything new comes behind it, whoever proposed it.

Each version has a protocol between members of its own. A program speaks those of all versions from that of its cluster
up to the newest that it knows, so connections between members that are ready outlive the raise.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

from plasmacloud.chainfire.mvcc.errors import RefusalKind
from plasmacloud.rpc.status import StatusCode

if TYPE_CHECKING:
    from plasmacloud.chainfire.state.cluster_state import ClusterState

FIRST: Final = 1
LEASES: Final = 2
"""The first version that has leases."""
USERS: Final = 2
"""The first version that has users and roles."""
NEWEST: Final = 2
"""The newest that this program understands: of the clusters that it founds."""


class _Version(NamedTuple):
    protocol: int  # between members
    state_format: int  # of checkpoints
    since: str  # the first release that understands it


_VERSIONS: Final = {1: _Version(2, 2, "0.1.0"), 2: _Version(3, 3, "0.2.0")}
STATE_FORMATS: Final = frozenset(version.state_format for version in _VERSIONS.values())
"""Of checkpoints that this program reads."""

NO_LEASES_YET = RefusalKind(
    StatusCode.UNIMPLEMENTED,
    f"chainfire: this cluster has no leases yet: they come by themselves when every member runs plasmacloud "
    f"{_VERSIONS[LEASES].since} or newer; `plasma chainfire members` shows which one does not",
)
NO_USERS_YET = RefusalKind(
    StatusCode.UNIMPLEMENTED,
    f"chainfire: this cluster has no users yet: they come by themselves when every member runs plasmacloud "
    f"{_VERSIONS[USERS].since} or newer; `plasma chainfire members` shows which one does not",
)


def state_format(version: int) -> int:
    """The format of checkpoints of a cluster of that version."""
    return _VERSIONS[version].state_format


def release_of(version: int) -> str:
    """The first release of plasmacloud that understands clusters of that version."""
    return _VERSIONS[version].since


def peer_versions(cluster: "ClusterState", newest: int = NEWEST) -> tuple[int, int]:
    """The oldest and the newest protocol that a member speaks with the others. ``newest``: version that it understands.

    Who joins does not know the cluster's version before a snapshot tells, and may be of any.
    """
    oldest = cluster.version if cluster.conf.voters else FIRST
    return _VERSIONS[oldest].protocol, _VERSIONS[newest].protocol
