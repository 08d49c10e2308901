"""Automatic upgrade of the cluster version once every member accepts the next one (`cluster_version`).

A member announces the version it accepts on every connection, so it can withdraw by starting an older release, or this
one with ``--hold-cluster-version``. The leader checks readiness and logs the command in one step. No member can be
added in between, because that would be a pending membership change.
"""

from collections.abc import Mapping
from typing import Protocol

from plasmacloud import __version__
from plasmacloud.base.logging import get_logger
from plasmacloud.chainfire.membership.view import MembershipView
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.rpc.peer.options import PeerState
from plasmacloud.rpc.peer.release import Release

log = get_logger("chainfire")


def own_release(newest: int, founding: int, *, hold: bool) -> Release:
    """Return the release that this member announces. ``newest`` is the newest cluster version that it supports."""
    return Release(__version__, 0 if hold else newest, founding)


def releases(own_id: int, own: Release, peers: list[PeerState]) -> Mapping[int, Release]:
    """Return the release of this member and of each connected peer."""
    return {peer.member_id: peer.release for peer in peers if peer.connected and peer.release} | {own_id: own}


def next_version(view: MembershipView) -> int | None:
    """Return the next cluster version if every member accepts it, otherwise None. Versions are never skipped."""
    wanted = view.cluster_version + 1
    ready = all(member.active and member.accepts is not None and member.accepts >= wanted for member in view.members)
    return wanted if ready and view.members else None


class VersionHost(Protocol):
    """The part of the replica that the version tasks use."""

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it is the leader."""

    @property
    def stopping(self) -> bool:
        """Whether the member has stopped accepting requests."""

    def membership_view(self) -> MembershipView:
        """Return this member's current view of the cluster."""

    def raise_version(self, version: int) -> bool:
        """Propose the next cluster version. Return False if that must wait."""


class VersionTasks:
    """A replica's cluster version upgrades. They run only while it is the leader."""

    def __init__(self, host: VersionHost, *, machine: StateMachine, newest_version: int) -> None:
        self._host = host
        self._machine = machine
        self._newest_version = newest_version

    def check_version(self) -> None:
        """Raise the cluster version if all members are ready. Call this every `LeaderTasks.beat_s` on every member."""
        host = self._host
        if host.stopping or not host.is_leader or self._machine.cluster.version >= self._newest_version:
            return
        view = host.membership_view()
        version = None if view.joint or view.change_pending else self.next_version(view)
        if version is not None and host.raise_version(version):
            log.info("all members are ready; upgrading the cluster version", version=version)

    def next_version(self, view: MembershipView) -> int | None:
        """Return the version to propose now, or None to keep the current one."""
        return next_version(view)
