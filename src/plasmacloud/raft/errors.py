"""Errors raised by the Raft core."""

from enum import Enum

from plasmacloud.base.errors import ExitCode, PlasmaError


class RaftError(PlasmaError):
    """Base class of Raft errors."""


class NotLeader(RaftError):
    """A non-leader received a proposal and appended nothing. ``leader`` is the leader's ID, or 0 if unknown."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, leader: int) -> None:
        advice = f"ask member {leader:x}" if leader else "no leader is known"
        super().__init__(f"this member is not the leader; {advice}")
        self.leader = leader


class NoLeader(RaftError):
    """No leader is known, so a read index or leadership transfer cannot be requested."""

    exit_code = ExitCode.UNAVAILABLE

    def __init__(self) -> None:
        super().__init__("no leader is known", hint="retry after an election timeout")


class ProposalRefusal(Enum):
    """The reason why a leader refused a proposal."""

    TRANSFER = "leadership is being transferred"
    UNCOMMITTED = "too many bytes are waiting to be committed"
    TOO_LARGE = "the proposal exceeds the maximum size of a log entry"
    MEMBERSHIP = "another membership change is under way, or the new leader has not yet applied earlier entries"


class ProposalRefused(RaftError):
    """The leader did not append the proposal."""

    exit_code = ExitCode.NOT_EXECUTED

    def __init__(self, reason: ProposalRefusal) -> None:
        super().__init__(f"proposal refused: {reason.value}")
        self.reason = reason


class TransferRefused(RaftError):
    """The target of a leadership transfer is not a voter."""

    def __init__(self, to: int) -> None:
        super().__init__(f"member {to:x} is not a voter", hint="transfer leadership to a voting member")
        self.to = to


class StateLost(RaftError):
    """This member's disk has lost data that the member acknowledged. The member must stop."""

    exit_code = ExitCode.STORAGE
