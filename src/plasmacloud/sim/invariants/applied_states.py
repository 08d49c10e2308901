"""State machine safety: members that have applied the same entries have the same state."""

from typing import TYPE_CHECKING

from plasmacloud.chainfire.mvcc.records import RecordMissing
from plasmacloud.sim.violation import Violation

if TYPE_CHECKING:
    from plasmacloud.chainfire.running_member import RunningMember


class AppliedStates:
    """Remembers the first state seen at each of the last ``kept`` indexes, and raises `Violation` for any other."""

    def __init__(self, kept: int) -> None:
        self._kept = kept
        self.checksums: dict[int, tuple[object, ...]] = {}  # applied index -> checksums
        self._hashes: dict[int, bytes] = {}

    def compare_checksums(self, member: "RunningMember", applied: int) -> None:
        """Compare the running checksums, which is cheap enough for every entry."""
        machine = member.machine
        store = machine.store
        cluster = machine.cluster
        checksums = (machine.applied_term, store.change_crc, store.revision, cluster.version, cluster.conf)
        known = self.checksums.setdefault(applied, checksums)
        if known != checksums:
            raise Violation(
                "state machine safety",
                f"at index {applied}, member {member.raft.id:x} has (term, checksum, revision, version, configuration) "
                f"{checksums}, but another member had {known}",
            )
        self.checksums.pop(applied - self._kept, None)

    def compare_hashes(self, member: "RunningMember") -> None:
        """Compare the hash of the whole state."""
        machine = member.machine
        try:
            digest = machine.state_hash()
        except RecordMissing as missing:
            raise Violation("state machine safety", f"{member.raft.id:x}: {missing}") from missing
        if self._hashes.setdefault(machine.applied_index, digest) != digest:
            raise Violation(
                "state machine safety", f"the members' state hashes differ at index {machine.applied_index}"
            )
        self._hashes.pop(machine.applied_index - self._kept, None)
