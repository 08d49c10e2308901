"""Mutants (see `mutants`) with wrong internal bookkeeping, which other members notice only later."""

from typing import Any

from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.raft.log import RaftLog
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.messages import Message
from plasmacloud.raft.quorum import VoteResult, majority_vote
from plasmacloud.raft.raft import Raft, Ready
from plasmacloud.raft.tracker import Tracker
from plasmacloud.raft_storage.wal import Wal

# What is durable


class OneForAll(RaftLog):
    """Treats all pending writes as durable when the first one completes."""

    def written(self) -> None:
        self._writes[0].upto = max(self._writes[0].upto, min(self._handed, self._stable.last_index()))
        super().written()


class TermsCountAtOnce(Raft):
    """Whatever write is done, the newest term and vote count as durable."""

    def advance(self, rd: Ready) -> None:
        super().advance(rd)
        self._hard_state_durable = self._hard_state_handed


class SpeaksTooEarly(Raft):
    """Answers leave before their term is on the disk."""

    def _respond(self, message: Message) -> None:
        self._messages.append(message)


# What is under way


class KeepsWhatWasCut(RaftLog):
    """Keeps a membership change pending after its entry was truncated."""

    def _truncate(self, index: int) -> None:
        kept = index in self.memberships
        super()._truncate(index)
        if kept:
            self.memberships.append(index)


class ChangesTooEarly(RaftLog):
    """A change of the membership comes into force although a crash may forget that it is committed."""

    def _appliable(self, hardened: int) -> int:
        return min(self.commit, self.durable)


class CountsForEver(Raft):
    """What is committed counts as uncommitted."""

    def _advance_commit(self) -> None:
        counted = self._uncommitted_bytes
        super()._advance_commit()
        self._uncommitted_bytes = counted


class HandsOverForEver(Raft):
    """A transfer of leadership has no end."""

    def _tick_leader(self, missed: int) -> None:
        self._transfer_elapsed = 0
        super()._tick_leader(missed)


class SendsOnceOnly(Raft):
    """It is not noticed that an append was lost."""

    def _on_heartbeat_response(self, message: Message) -> None:
        progress = self.tracker.progress.get(message.sender)
        if progress is not None:
            progress.check_due = False
        super()._on_heartbeat_response(message)


class KnowsItAll(Raft):
    """Does not acknowledge appends below its commit index."""

    def _on_append(self, message: Message) -> None:
        if message.index >= self.commit:
            super()._on_append(message)
        else:
            self._hear_leader(message.sender)


class NewVotersAreEnough(Tracker):
    """A leader is content to hear from the new half of a joint configuration."""

    def quorum_active(self, own_id: int) -> bool:
        active = {member: progress.recent_active or member == own_id for member, progress in self.progress.items()}
        return majority_vote(self.conf.voters, active) is VoteResult.WON


class AsksOnce(Replica):
    """Never retries a read index request."""

    def _retry_read_rounds(self, contexts: list[int]) -> None:
        pass


# What is kept


class KeepsNothing(Wal):
    """The log is shortened up to the checkpoint, whoever needs it."""

    def mark(self, index: int, term: int, conf: bytes, *, keep: int = 0, on_durable: Any = None) -> None:
        super().mark(index, term, conf, on_durable=on_durable)


class MarksAnything(Wal):
    """Writes log marks without the configuration."""

    def mark(self, index: int, term: int, conf: bytes, *, keep: int = 0, on_durable: Any = None) -> None:
        super().mark(index, term, ConfState().encode(), keep=keep, on_durable=on_durable)


class ForgetsLeavers(ClusterState):
    """Does not record departed members."""

    def _adopt(self, conf: ConfState, index: int) -> None:
        super()._adopt(conf, index)
        self._departed.clear()


class LetsGo(StateMachine):
    @classmethod
    def restore(cls, *arguments: Any, **settings: Any) -> "LetsGo":
        machine = super().restore(*arguments, **settings)
        machine.cluster = ForgetsLeavers.decode(machine.cluster.encode())
        return machine  # type: ignore[return-value]
