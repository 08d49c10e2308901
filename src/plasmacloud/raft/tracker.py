"""Progress and votes of all members, and the quorum results derived from them.

The per-majority progress lists are derived once per configuration change, because the commit index is recomputed for
every acknowledgement.
"""

from collections.abc import Iterator

from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.progress import Progress
from plasmacloud.raft.quorum import VoteResult, joint_vote, majority_index


class Tracker:
    """Tracks the progress and votes of every member of a configuration, including the local one."""

    def __init__(self, conf: ConfState, max_inflight_messages: int, max_inflight_bytes: int) -> None:
        self._window = (max_inflight_messages, max_inflight_bytes)
        self.conf = ConfState()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}
        self._incoming: list[Progress] = []
        self._outgoing: list[Progress] = []
        self.switch(conf, next_index=1, tick=0)

    def switch(self, conf: ConfState, next_index: int, tick: int) -> None:
        """Switch to a new configuration. Existing members keep their progress; new ones are probed at ``next_index``.

        New members count as recently active, so that a check-quorum right after the change does not depose the leader
        before they can respond.
        """
        conf.check()
        before = self.progress
        self.progress = {}
        for member in sorted(conf.all_members()):
            progress = before.get(member)
            if progress is None:
                progress = Progress(next_index, *self._window, tick)
                progress.recent_active = True
            self.progress[member] = progress
        self._adopt(conf)

    def reset(self, next_index: int, tick: int) -> None:
        """Reset all progress and votes for a new term."""
        self.votes = {}
        self.progress = {member: Progress(next_index, *self._window, tick) for member in self.progress}
        self._adopt(self.conf)

    def _adopt(self, conf: ConfState) -> None:
        self.conf = conf
        self._incoming = [self.progress[member] for member in conf.voters]
        self._outgoing = [self.progress[member] for member in conf.outgoing]

    def peers(self, own_id: int) -> Iterator[tuple[int, Progress]]:
        """Iterate over the other members in ascending ID order."""
        return ((member, progress) for member, progress in self.progress.items() if member != own_id)

    def committed_index(self) -> int:
        """Return the highest index that a quorum of voters (both quorums, if joint) holds durably."""
        index = majority_index([progress.match for progress in self._incoming])
        if self._outgoing:
            index = min(index, majority_index([progress.match for progress in self._outgoing]))
        return index

    def confirmed_round(self) -> int:
        """Return the latest read round that a quorum of voters has confirmed."""
        confirmed = majority_index([progress.read_round for progress in self._incoming])
        if self._outgoing:
            confirmed = min(confirmed, majority_index([progress.read_round for progress in self._outgoing]))
        return confirmed

    def record_vote(self, member: int, granted: bool) -> None:
        """Record a vote. A grant replaces an earlier refusal (a deferred pre-vote), but not the reverse."""
        if granted or member not in self.votes:
            self.votes[member] = granted

    def tally(self) -> VoteResult:
        """Return the current result of the election."""
        return joint_vote(self.conf.voters, self.conf.outgoing, self.votes)

    def quorum_active(self, own_id: int) -> bool:
        """Return whether a quorum was heard from since the last call to `forget_activity`."""
        active = {member: progress.recent_active or member == own_id for member, progress in self.progress.items()}
        return joint_vote(self.conf.voters, self.conf.outgoing, active) is VoteResult.WON

    def forget_activity(self) -> None:
        """Start a new check-quorum interval."""
        for progress in self.progress.values():
            progress.recent_active = False
