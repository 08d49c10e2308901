"""Simulates a rolling upgrade: the cluster starts on an older release and is upgraded while faults are injected.

The older release is emulated by the current code, which advertises the older version and stops at a command that the
older release does not know. Members may be downgraded until the cluster version has been raised. After that, peers
reject an older member, so the simulated operator upgrades it as the manual describes.
"""

from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.state.cluster_version import FIRST, LEASES, NEWEST
from plasmacloud.chainfire.state.commands import decode
from plasmacloud.chainfire.state.member_commands import CommandKind, RaiseVersion, decode_member_command
from plasmacloud.raft_storage.entry import Entry, EntryKind
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.sim.cluster import Cluster
    from plasmacloud.sim.node import Node

_LOOK_S = 1.0
_SINCE = {
    CommandKind.LEASE_GRANT: LEASES,
    CommandKind.LEASE_REVOKE: LEASES,
    CommandKind.LEASE_EXPIRE: LEASES,
    CommandKind.RAISE_VERSION: LEASES,
}
"""The cluster version that introduced each command. Commands that are not listed exist in the first version."""


class TooOld(ConfigError):
    """A member's release does not know a command in the log, so the member stops."""


def check_known(entry: Entry, newest: int, member_id: int) -> None:
    """Raise `TooOld` if the entry holds a command that is newer than cluster version ``newest``."""
    if newest >= NEWEST or entry.kind is EntryKind.EMPTY:
        return
    for batch in decode(entry.data):
        for kind, _ in batch.commands:
            if _SINCE.get(CommandKind(kind), FIRST) > newest:
                raise TooOld(f"{member_id:x} meets {CommandKind(kind).name} in entry {entry.index}")


def with_program(config: ServerConfig, version: int) -> ServerConfig:
    """Return ``config`` for a release that supports cluster versions up to ``version``."""
    return msgspec.structs.replace(config, tuning=msgspec.structs.replace(config.tuning, newest_version=version))


class Upgrades:
    """Tracks the releases of a cluster's members. A release is identified by the highest version that it supports."""

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self._best: dict[int, int] = {}  # member -> the newest release that it has ever run
        self.version = FIRST  # the highest cluster version seen on any member

    def begin(self) -> None:
        """Start upgrading members whose release is older than the cluster version."""
        self._cluster.world.after(round(_LOOK_S * NS_PER_S), self._look)

    def _look(self) -> None:
        cluster = self._cluster
        cluster.world.after(round(_LOOK_S * NS_PER_S), self._look)
        for node in list(cluster.nodes.values()):
            if node.program < self.version and node.running and not node.paused:
                cluster.trace.count("members left behind")
                self.install(node, NEWEST)
                cluster.kill(node, power_lost=False)
                cluster.restart_later(node, _LOOK_S)

    def has_version(self, version: int) -> None:
        """Record the cluster version that a member reports."""
        self.version = max(self.version, version)

    def install(self, node: "Node", version: int) -> None:
        """Select the release that the node runs at its next start."""
        node.config = with_program(node.config, version)

    def starts(self, node: "Node") -> None:
        """Record the release of a starting process, upgrading it first if its data may be newer."""
        if node.config.tuning.newest_version < self.version:
            self.install(node, NEWEST)
        node.program = node.config.tuning.newest_version
        self._best[node.member_id] = max(node.program, self._best.get(node.member_id, 0))

    def proposed(self, data: bytes, members: frozenset[int], leader: int) -> None:
        """Check a membership proposal. Raises `Violation` if it raises the cluster version too early."""
        ((_, _, _, ((kind, body), *_)), *_) = decode(data)
        if kind != CommandKind.RAISE_VERSION:
            return
        command = decode_member_command(kind, body)
        assert isinstance(command, RaiseVersion)
        self._cluster.trace.count("versions proposed")
        never = [f"{member:x}" for member in sorted(members) if self._best.get(member, 0) < command.version]
        if never:
            raise Violation(
                "the version rises when every member is ready",
                f"leader {leader:x} proposed version {command.version}, but {', '.join(never)} never ran "
                "a release that supports it",
            )

    def met(self, node: "Node", error: TooOld) -> None:
        """Handle a member that stopped at an unknown command.

        Raises `Violation` unless the member was downgraded just as the cluster version was being raised.
        """
        if CommandKind.RAISE_VERSION.name not in str(error) or self._best[node.member_id] < NEWEST:
            raise Violation("no member executes an unknown command", str(error))
        self._cluster.trace.count("members taken back too late")
        self.install(node, NEWEST)

    def check_risen(self) -> None:
        """Raise `Violation` if all members of a healthy cluster are upgraded but its version has not been raised."""
        cluster = self._cluster
        members = [node for node in cluster.intact() if cluster.observer.belongs(node.member_id)]
        versions = {node.member.machine.cluster.version for node in members if node.member is not None}
        if all(node.program == NEWEST for node in members) and versions != {NEWEST}:
            raise Violation(
                "the version rises when every member is ready",
                f"all members are upgraded, but their cluster versions are {sorted(versions)}",
            )
