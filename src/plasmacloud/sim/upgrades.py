"""A cluster that begins with an older program, and is upgraded member by member while everything else goes wrong.

The older program is today's that says and understands what the older one does: it stops at a command that it does not
know. Some members go back to it, until the cluster's version has risen. Who is older then is refused by the others, so
the operator gives it the newer program, as the manual says.
"""

from typing import TYPE_CHECKING

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.chainfire.config import ServerConfig
from plasmacloud.chainfire.state.cluster_version import FIRST, LEASES, NEWEST
from plasmacloud.chainfire.state.commands import decode
from plasmacloud.chainfire.state.member_commands import CommandKind, RaiseVersion, decode_member_command
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.violation import Violation
from plasmacloud.storage.entry import Entry, EntryKind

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
"""The version of clusters whose programs know a command; the others are as old as the first."""


class TooOld(ConfigError):
    """The program has met a command that it does not know, and stops."""


def check_known(entry: Entry, newest: int, member_id: int) -> None:
    """What a program does that understands clusters up to version ``newest``. Raises `TooOld`."""
    if newest >= NEWEST or entry.kind is EntryKind.EMPTY:
        return
    for batch in decode(entry.data):
        for kind, _ in batch.commands:
            if _SINCE.get(CommandKind(kind), FIRST) > newest:
                raise TooOld(f"{member_id:x} meets {CommandKind(kind).name} in entry {entry.index}")


def with_program(config: ServerConfig, version: int) -> ServerConfig:
    """The settings of a member whose program understands clusters up to that version."""
    return msgspec.structs.replace(config, tuning=msgspec.structs.replace(config.tuning, newest_version=version))


class Upgrades:
    """Belongs to one cluster. Programs are named by the newest version that they understand."""

    def __init__(self, cluster: "Cluster") -> None:
        self._cluster = cluster
        self._best: dict[int, int] = {}  # member -> the newest program that it ever ran
        self.version = FIRST  # the highest that any member had

    def begin(self) -> None:
        """From now on who is left behind is given the newer program."""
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
        """Of the cluster, as some member has it."""
        self.version = max(self.version, version)

    def install(self, node: "Node", version: int) -> None:
        """Its next start is with that program."""
        node.config = with_program(node.config, version)

    def starts(self, node: "Node") -> None:
        """A process is about to begin. Nobody starts an older program on data that may be newer."""
        if node.config.tuning.newest_version < self.version:
            self.install(node, NEWEST)
        node.program = node.config.tuning.newest_version
        self._best[node.member_id] = max(node.program, self._best.get(node.member_id, 0))

    def proposed(self, data: bytes, members: frozenset[int], leader: int) -> None:
        """A leader proposes a change of the membership. Raises `Violation` when it raises the version too early."""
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
                f"{leader:x} proposes version {command.version}, and {', '.join(never)} never ran "
                "a program that understands it",
            )

    def met(self, node: "Node", error: TooOld) -> None:
        """An older program has stopped. Raises `Violation` unless it had been taken back in the moment of the raise."""
        if CommandKind.RAISE_VERSION.name not in str(error) or self._best[node.member_id] < NEWEST:
            raise Violation("nobody executes what its program does not know", str(error))
        self._cluster.trace.count("members taken back too late")
        self.install(node, NEWEST)

    def check_risen(self) -> None:
        """In a calm cluster. Raises `Violation` when all members are ready and the version is the old one."""
        cluster = self._cluster
        members = [node for node in cluster.intact() if cluster.observer.belongs(node.member_id)]
        versions = {node.member.machine.cluster.version for node in members if node.member is not None}
        if all(node.program == NEWEST for node in members) and versions != {NEWEST}:
            raise Violation("the version rises when every member is ready", f"all are, and have {sorted(versions)}")
