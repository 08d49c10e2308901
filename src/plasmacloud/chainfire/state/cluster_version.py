"""The cluster version, which limits the log and the state to features that every member understands.

A member cannot apply a command that it does not know, and skipping the command would make its data diverge. So the
features in use are decided not by each member's release but by a number in the replicated membership (`cluster_state`),
which snapshots include:

1. The stored format of clusters that plasmacloud 0.1.0 founded. It has no leases, users or roles.
2. Adds leases, users and roles.

The version is raised automatically, one step at a time (`version_tasks`). A `RaiseVersion` command takes effect on all
members at the same index, starting with the next entry. The leader proposes it once every member, including learners,
is connected and has announced in the handshake that it accepts the next version (`rpc.peer.release`). Until the
raise, a member may be downgraded. One that is downgraded just as the version is raised stops at that command, with its
data intact, until the newer release is started again.

A member uses new features only after it has applied the raise, and by then any leader has the raise in its log. So
every new command follows the raise in the log, whichever member proposed it.

Each version has its own peer protocol. A release speaks all protocols from its cluster's version up to the newest it
knows, so connections between ready members survive the raise.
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
"""The newest version that this release supports, and the version of the clusters it founds."""


class _Version(NamedTuple):
    protocol: int  # between members
    state_format: int  # of checkpoints


_VERSIONS: Final = {1: _Version(2, 2), 2: _Version(3, 3)}
STATE_FORMATS: Final = frozenset(version.state_format for version in _VERSIONS.values())
"""The checkpoint formats that this release can read."""

_WHEN: Final = "they are enabled automatically once every member is ready; see `plasma chainfire members`"
NO_LEASES_YET = RefusalKind(StatusCode.UNIMPLEMENTED, f"chainfire: this cluster has no leases yet: {_WHEN}")
NO_USERS_YET = RefusalKind(StatusCode.UNIMPLEMENTED, f"chainfire: this cluster has no users yet: {_WHEN}")


def state_format(version: int) -> int:
    return _VERSIONS[version].state_format


def peer_versions(cluster: "ClusterState", newest: int = NEWEST) -> tuple[int, int]:
    """Return the oldest and newest peer protocol that a member speaks. ``newest`` is its newest cluster version.

    A joining member does not know the cluster version until it gets a snapshot, so it accepts any.
    """
    oldest = cluster.version if cluster.conf.voters else FIRST
    return _VERSIONS[oldest].protocol, _VERSIONS[newest].protocol
