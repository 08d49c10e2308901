"""Raft elections: pre-vote, vote, connection-loss hints and leadership transfer.

*Pre-vote* (Raft thesis §9.6). Before incrementing its term, a replica asks whether a quorum would vote for it. Members
that still hear from a leader refuse, so a partitioned or restarted replica does not disrupt the cluster.

*Connection-loss hint.* A process that dies closes its connections long before an election timeout expires. This hint
only makes a follower forget its leader and request pre-votes, which has no effect while a quorum still hears the
leader. All followers get the hint at about the same time, so they start a few ticks apart in ID order. A pre-vote that
was refused only because of a live leader is remembered briefly and granted when the voter gets its own hint. The hint
weakens the leader lease, but that lease only prevents disruption: reads never rely on it.

*Transfer* (§3.10). The leader brings the target's log up to date and tells it to campaign at once. That vote request is
marked as forced and is granted despite the lease. TIMEOUT_NOW is sent right after the last entries and identifies them,
so it need not wait for their acknowledgement and is ignored if they did not arrive.

*Eligibility.* A candidate asks and counts only the voters of the configuration it has applied. Every replica answers,
even a learner, non-member or removed member: the candidate's configuration may be newer, and an uncounted vote is
harmless. A learner never campaigns, nor does a replica with a committed but unapplied membership change. Vote requests
and responses also carry the sender's commit index. Otherwise a removed leader could block the remaining members: they
need its vote until they learn that the removal is committed, and it refuses because its log ends with entries that it
could no longer replicate.

A candidate's own vote counts only once it is durable, and is required to become leader. Otherwise the replica could
lead a term that is not on its disk, crash, and lead the same term again with different entries. Vote requests are sent
in parallel with that write because they promise nothing: a candidate that crashes has not won, and its voters voted for
its log. They are delayed only if the end of that log is not durable either, since after a crash votes for the longer
log could be counted for the shorter one.
"""

import random
from typing import NamedTuple

from plasmacloud.raft.errors import NoLeader, TransferRefused
from plasmacloud.raft.log import StableLog
from plasmacloud.raft.membership import ConfState
from plasmacloud.raft.messages import Message, MessageType
from plasmacloud.raft.progress import Progress, ProgressState
from plasmacloud.raft.quorum import VoteResult
from plasmacloud.raft.replication import Replication
from plasmacloud.raft.state import Config, StateRole
from plasmacloud.raft_storage.entry import EntryKind, HardState


class Deferred(NamedTuple):
    """A pre-vote request that was refused only because a leader was alive."""

    request: Message
    expires_tick: int


class Election(Replication):
    """The election and leadership transfer layer of `Raft`."""

    def __init__(
        self,
        config: Config,
        stable: StableLog,
        hard_state: HardState,
        conf: ConfState,
        applied: int,
        rng: random.Random,
    ) -> None:
        super().__init__(config, stable, hard_state, conf, applied, rng)
        self._deferred: dict[int, Deferred] = {}

    # -- campaigning -----------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Start an election now, as if the election timeout had expired. Does nothing on a leader or non-voter."""
        self._campaign(pre_vote=self.config.pre_vote)

    def _campaign(self, *, pre_vote: bool, force: bool = False) -> None:
        if self.role is StateRole.LEADER or not self._promotable:
            return
        if self.log.has_unapplied_membership:
            self.leader_id = 0
            self._campaign_in(1, force=force)  # the configuration is outdated; retry at the next tick
            return
        self._reset(self.term if pre_vote else self.term + 1)
        if pre_vote:
            self.role = StateRole.PRE_CANDIDATE
            self.tracker.record_vote(self.id, True)
            if self.tracker.tally() is VoteResult.WON:
                self._campaign(pre_vote=False)
                return
        else:
            self.role = StateRole.CANDIDATE
            self._give_vote(self.id)  # counted by _count_own_vote
        last, last_term = self.log.last_index, self.log.last_term
        requests = self._messages if pre_vote or self.log.is_durable else self._after_sync
        for member in sorted(self.tracker.conf.all_voters() - {self.id}):
            request = Message(
                MessageType.PRE_VOTE if pre_vote else MessageType.VOTE,
                member,
                self.id,
                self.term + 1 if pre_vote else self.term,
                log_term=last_term,
                index=last,
                force=force,
                commit=self.log.commit,
                hint_term=self.log.term(self.log.commit),
            )
            requests.append(request)

    def _campaign_in(self, ticks: int, *, force: bool = False) -> None:
        """Campaign after ``ticks`` ticks, unless a leader is heard from first."""
        self._hint_countdown = ticks
        self._hint_force = force

    def _count_own_vote(self, term: int) -> None:
        """Count this replica's own vote, now that its candidacy in ``term`` is durable."""
        if self.role is StateRole.CANDIDATE and self.term == term:
            self.tracker.record_vote(self.id, True)
            self._decide()

    def _decide(self) -> None:
        result = self.tracker.tally()
        if result is VoteResult.LOST:
            self._become_follower(self.term, 0)
        elif result is VoteResult.WON:
            if self.role is StateRole.PRE_CANDIDATE:
                self._campaign(pre_vote=False)
            elif self.id in self.tracker.votes:
                self._become_leader()

    def _become_leader(self) -> None:
        assert self.role is StateRole.CANDIDATE
        assert self.vote == self.id
        self._reset(self.term)
        self.role = StateRole.LEADER
        self.leader_id = self.id
        own = self.tracker.progress[self.id]
        own.acknowledge(self.log.durable)
        own.become_replicate()
        own.recent_active = True
        self._term_start = self._append_own(EntryKind.EMPTY, b"")

    def _learn_commit(self, message: Message) -> None:
        """Adopt the sender's commit index if our log has that entry. This is valid regardless of who leads now."""
        log = self.log
        if self.role is StateRole.LEADER or not log.matches(message.commit, message.hint_term):
            return
        if log.commit_to(message.commit) and self.role is not StateRole.FOLLOWER and log.has_unapplied_membership:
            self._become_follower(self.term, 0)
            self._campaign_in(1)

    def _on_vote_response(self, message: Message) -> None:
        self._learn_commit(message)
        if self.role is StateRole.CANDIDATE:
            self.tracker.record_vote(message.sender, not message.reject)
            self._decide()

    def _on_pre_vote_response(self, message: Message) -> None:
        self._learn_commit(message)
        # a grant carries the term that was asked for, a refusal the voter's own
        current = message.reject or message.term == self.term + 1
        if self.role is StateRole.PRE_CANDIDATE and current:
            self.tracker.record_vote(message.sender, not message.reject)
            self._decide()

    # -- voting ----------------------------------------------------------------------------------------------------

    def _answer_vote(self, kind: MessageType, to: int, term: int, *, reject: bool = False) -> Message:
        commit = self.log.commit
        return Message(kind, to, self.id, term, commit=commit, hint_term=self.log.term(commit), reject=reject)

    def _on_vote(self, message: Message) -> None:
        self._learn_commit(message)
        free = self.vote == message.sender or (self.vote == 0 and self.leader_id == 0)
        grant = free and self.log.is_up_to_date(message.index, message.log_term)
        if grant:
            self._give_vote(message.sender)
            self._election_elapsed = 0
            self._hint_countdown = 0
        answer = self._answer_vote(MessageType.VOTE_RESPONSE, message.sender, self.term, reject=not grant)
        self._after_sync.append(answer)

    def _on_pre_vote(self, message: Message) -> None:
        self._learn_commit(message)
        if message.term <= self.term or not self.log.is_up_to_date(message.index, message.log_term):
            self._refuse_pre_vote(message)
            if self._hint_countdown:  # the member that campaigned before us cannot win
                self._campaign(pre_vote=True)
            return
        self._grant_pre_vote(message)

    def _refuse_pre_vote(self, request: Message) -> None:
        answer = self._answer_vote(MessageType.PRE_VOTE_RESPONSE, request.sender, self.term, reject=True)
        self._messages.append(answer)

    def _grant_pre_vote(self, request: Message) -> None:
        if self._hint_countdown:  # let the member that campaigned before us try first
            self._campaign_in(self.config.election_ticks)
        self._messages.append(self._answer_vote(MessageType.PRE_VOTE_RESPONSE, request.sender, request.term))

    def _defer_pre_vote(self, request: Message) -> None:
        """Remember a pre-vote request that cannot be granted while the leader is alive."""
        if self.tracker.conf.is_voter(request.sender):
            expires = self._ticks + self.config.election_ticks
            self._deferred[request.sender] = Deferred(request, expires)

    # -- connection-loss hints -------------------------------------------------------------------------------------

    def peer_lost(self, peer: int) -> None:
        """Handle a closed connection to a member, which is what happens when its process dies.

        A follower that lost its leader soon requests pre-votes. A leader probes the member. Other replicas do nothing.
        """
        if self.role is StateRole.LEADER:
            self.peer_unreachable(peer)
            if self._transferee == peer:
                self._transferee = 0
            return
        if self.role is not StateRole.FOLLOWER or peer == 0 or self.leader_id != peer:
            return
        self.leader_id = 0
        granted = self._grant_deferred(lost=peer)
        if not self._promotable:
            return
        rank = sorted(self.tracker.conf.all_voters() - {peer}).index(self.id)
        if granted:
            self._campaign_in(self.config.election_ticks)
        elif rank:
            self._campaign_in(rank * self.config.hint_stagger_ticks)
        else:
            self._campaign(pre_vote=True)

    def _grant_deferred(self, lost: int) -> bool:
        """Grant the deferred pre-votes that are still valid, and return whether there were any."""
        granted = False
        for member, (request, expires_tick) in self._deferred.items():
            current = request.term > self.term and expires_tick > self._ticks and member != lost
            if current and self.log.is_up_to_date(request.index, request.log_term):
                self._grant_pre_vote(request)
                granted = True
        self._deferred.clear()
        return granted

    def peer_unreachable(self, peer: int) -> None:
        """Handle a dropped message: send one append at a time to the member until it answers a heartbeat."""
        if self.role is not StateRole.LEADER or peer == self.id:
            return
        progress = self.tracker.progress.get(peer)
        if progress is None:
            return
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe(paused=True)
        elif progress.state is ProgressState.PROBE:
            progress.paused = True  # keep what probing has found so far
        self._not_quick(peer)

    # -- transfer --------------------------------------------------------------------------------------------------

    def transfer_leader(self, to: int) -> None:
        """Transfer leadership to a voter. Proposals are refused until that completes or an election timeout expires.

        A follower forwards the request to the leader. Raises `TransferRefused` if ``to`` is not a voter, and `NoLeader`
        if no leader is known.
        """
        if self.role is not StateRole.LEADER:
            if not self.leader_id:
                raise NoLeader
            self._messages.append(Message(MessageType.TRANSFER_LEADER, self.leader_id, self.id, context=to))
            return
        if to not in self.tracker.conf.voters:
            raise TransferRefused(to)
        if to in (self.id, self._transferee):
            return
        self._transferee = to
        self._transfer_elapsed = 0
        self._pump()
        progress = self.tracker.progress[to]
        if progress.state is ProgressState.REPLICATE and progress.next > self.log.last_index:
            self._send_timeout_now(to)  # arrives after all the entries that the member needs
        self._sending_due = True

    def _on_transfer_leader(self, message: Message) -> None:
        if self.role is StateRole.LEADER and message.context in self.tracker.conf.voters:
            self.transfer_leader(message.context)

    def _transfer_on_removal(self) -> None:
        """Tell the voter with the longest log to campaign, so that removing the leader costs no election timeout."""
        voters = self.tracker.conf.voters
        heirs = [(each.match, each.heard_tick, member) for member, each in self.tracker.peers(self.id)]
        heir = max([heir for heir in heirs if heir[2] in voters], default=None)
        if heir is not None:
            self._messages.append(Message(MessageType.TIMEOUT_NOW, heir[2], self.id, self.term))

    def _after_progress(self, member: int, progress: Progress) -> None:
        if member == self._transferee and progress.match == self.log.last_index:
            self._send_timeout_now(member)

    def _send_timeout_now(self, to: int) -> None:
        """Tell the member to campaign, provided that it has this leader's last entry."""
        log = self.log
        self._messages.append(
            Message(MessageType.TIMEOUT_NOW, to, self.id, self.term, index=log.last_index, log_term=log.last_term)
        )

    def _on_timeout_now(self, message: Message) -> None:
        if message.index and not self.log.matches(message.index, message.log_term):
            return  # the preceding entries were lost; the leader will send TIMEOUT_NOW again
        if self.role is StateRole.FOLLOWER and self.leader_id in (0, message.sender):
            self._campaign(pre_vote=False, force=True)
