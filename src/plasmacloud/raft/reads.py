"""Heartbeats and linearizable reads by ReadIndex (Raft thesis §6.4).

A read may be served once the state machine has applied the *read index*: the commit index at some moment after the read
began when this replica was certainly the leader. To confirm leadership, the leader numbers its read rounds and sends
the number with a heartbeat. A response to round r confirms that round and all earlier ones, so one number per member
suffices. The confirmed round is computed from these numbers in the same way as the commit index.

Normally only a minimal quorum is asked: the members that responded first when all were last asked. All voters are asked
every `RACE_EVERY` rounds, while entries are in flight (a member may be busy with its disk), after a tick without a
response, and when a connection is lost. Asking all of them every time causes needless wakeups, which in a three-member
cluster make up a third of the cost of a linearizable read.

Reads that arrive while rounds are open share the next round. Nothing is confirmed until an entry of the leader's own
term is committed, because until then its commit index may lag behind what an earlier leader acknowledged.
"""

from plasmacloud.raft.core import Core
from plasmacloud.raft.errors import NoLeader
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.state import StateRole

MAX_OPEN_ROUNDS = 2
RACE_EVERY = 16  # rounds between asking all voters; bounds how long a slow member delays reads


class Reads(Core):
    """The heartbeat and read index layer of `Raft`."""

    def read_index(self, context: int) -> None:
        """Request the index at which a read that begins now is linearizable.

        The result ``(context, index)`` arrives in `Ready.read_states`. It may be lost to a leader change or a dropped
        message, so the caller must retry. Raises `NoLeader` if no leader is known.
        """
        if self.role is StateRole.LEADER:
            self._reads_waiting.append((self.id, context))
        elif self.leader_id:
            self._messages.append(Message(MessageType.READ_INDEX, self.leader_id, self.id, context=context))
        else:
            raise NoLeader

    @property
    def _reads_due(self) -> bool:
        """Whether a read round can begin."""
        return (
            bool(self._reads_waiting)
            and len(self._read_batches) < MAX_OPEN_ROUNDS
            and self.log.commit >= self._term_start
        )

    def _begin_read_round(self) -> None:
        assert self.role is StateRole.LEADER
        self._read_round += 1
        requests, self._reads_waiting = self._reads_waiting, []
        self._read_batches.append((self._read_round, self.log.commit, requests))
        own = self.tracker.progress.get(self.id)
        if own is not None:
            own.read_round = self._read_round
        self._release_reads()
        if self._read_batches:
            if self._quick and self._read_round % RACE_EVERY and self.log.commit == self.log.last_index:
                for member in self._quick:
                    self._send_heartbeat(member, self.tracker.progress[member].match)
                self._notify_readers_of_commit(requests)
            else:
                self._ask_all_voters()

    def _ask_all_voters(self) -> None:
        """Send the open rounds to all voters, and measure again which of them respond first."""
        if self._quick or not self._race_round:
            self._quick, self._race_round = (), self._read_round
        conf = self.tracker.conf
        for member, progress in self.tracker.peers(self.id):
            if conf.is_voter(member):
                self._send_heartbeat(member, progress.match)

    def _notify_readers_of_commit(self, requests: list[tuple[int, int]]) -> None:
        """Schedule a commit notification for requesters that get no heartbeat in this round; their reads need it."""
        commit = self.log.commit
        for requester, _ in requests:
            progress = self.tracker.progress.get(requester)
            if requester != self.id and requester not in self._quick and progress and progress.commit_sent < commit:
                progress.commit_wanted = commit
                self._sending_due = True

    def _tick_reads(self) -> None:
        """Ask all voters if a round has been open since the previous tick."""
        oldest = self._read_batches[0][0] if self._read_batches else 0
        if self._quick and oldest and oldest == self._late_round:
            self._ask_all_voters()
        self._late_round = oldest

    def _not_quick(self, member: int) -> None:
        """Ask all voters if an unreachable member was part of the fastest quorum."""
        if member in self._quick:
            self._ask_all_voters()

    def _release_reads(self) -> None:
        """Answer the reads of the rounds that a quorum confirmed."""
        confirmed = self.tracker.confirmed_round()
        batches = self._read_batches
        if not self._quick and batches and batches[0][0] <= confirmed and self._race_round <= confirmed:
            self._note_quick(confirmed)
        while batches and batches[0][0] <= confirmed:
            _, index, requests = batches.popleft()
            for requester, context in requests:
                if requester == self.id:
                    self._read_states.append((context, index))
                else:
                    self._messages.append(
                        Message(
                            MessageType.READ_INDEX_RESPONSE,
                            requester,
                            self.id,
                            self.term,
                            index=index,
                            context=context,
                        )
                    )

    def _note_quick(self, confirmed: int) -> None:
        if not self.tracker.conf.outgoing:  # joint configurations are rare and brief: keep asking all voters
            self._quick = tuple(
                [
                    member
                    for member, progress in self.tracker.peers(self.id)
                    if progress.read_round >= confirmed and self.tracker.conf.is_voter(member)
                ]
            )

    def _on_read_index(self, message: Message) -> None:
        if self.role is StateRole.LEADER:
            self._reads_waiting.append((message.sender, message.context))

    def _on_read_index_response(self, message: Message) -> None:
        if message.sender == self.leader_id:
            self._read_states.append((message.context, message.index))

    # -- heartbeats ------------------------------------------------------------------------------------------------

    def _send_heartbeat(self, to: int, match: int) -> None:
        commit = min(match, self.log.commit)
        self._messages.append(
            Message(MessageType.HEARTBEAT, to, self.id, self.term, commit=commit, context=self._read_round)
        )

    def _broadcast_heartbeat(self) -> None:
        """Send the periodic heartbeat. It repeats the open read round, whose first heartbeats may have been lost."""
        for member, progress in self.tracker.peers(self.id):
            progress.note_heartbeat()
            self._send_heartbeat(member, progress.match)

    def _confirm_round(self, sender: int, read_round: int) -> None:
        progress = self.tracker.progress[sender]
        if progress.read_round < read_round <= self._read_round:
            progress.read_round = read_round
            if self._read_batches:
                self._release_reads()
