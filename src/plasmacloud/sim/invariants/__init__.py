"""The invariants, or rules, that a simulation checks.

These are all rules, by the name that a failure prints:

- `one leader in a term`, `only voters lead`, `a leader's own vote is durable`: Checked when a member leads.
- `a leader has the votes of a majority`: Checked when a member leads. Counts votes really cast, in both halves of a
  joint configuration.
- `leader completeness`: Checked when a member leads. The leader has all committed entries.
- `a candidate has a majority of pre-votes`: Checked when a member becomes a candidate. Except in a leadership transfer.
- `a candidate has applied all membership changes`: Checked when a member campaigns. All that it knows to be committed.
- `a candidate's log is durable`: Checked on sending a vote request.
- `votes go only to up-to-date logs`: Checked on vote and pre-vote requests. The candidate's log is at least as up to
  date as the voter's.
- `leader stickiness`: Checked on vote and pre-vote requests. A member that hears from a leader grants no vote, except
  in a leadership transfer.
- `a term begins with a candidate`: Checked on entering a term.
- `a term never falls`, `what was acknowledged is durable`: Checked always. Also across restarts.
- `a vote is never forgotten`: Checked on each vote and start.
- `a term is durable before it is used`: Checked on sending a promise.
- `only the leader of the term is followed`: Checked on acknowledgements and leader changes.
- `a leader without a quorum steps down`, `a transfer of leadership ends`: Checked on leader ticks. Within two election
  timeouts.
- `a healthy cluster keeps its leader`: Checked at the end. No member starts an election while the cluster is healthy.
- `a follower commits only matching entries`: Checked when a message raises the commit index. Only entries that the
  message vouches for.
- `log matching`: Checked when a commit index rises.
- `what is committed is never lost`: Checked when a commit index changes. The index never decreases.
- `what is committed is on a majority of disks`, `a leader counts only entries of its own term`: Checked on an entry's
  first commit. Raft, section 5.4.2.
- `acknowledged entries match the leader's`: Checked on acknowledgements.
- `0 <= match < next`: Checked on leaders. `match` never decreases; `next` is at most one past the log's end.
- `applied <= commit <= last`: Checked when an index changes.
- `all members see the same configurations`: Checked when a configuration takes effect.
- `a configuration in force is never forgotten`: Checked when a configuration takes effect. The disk records it as
  committed.
- `successive quorums overlap`: Checked when a configuration takes effect.
- `one membership change at a time`: Checked in all logs.
- `a membership change follows an entry of its term`: Checked on proposal. The leader has applied an entry of its own
  term.
- `a log tracks its membership changes`: Checked in each log. Unapplied changes are tracked in order, within the log's
  bounds.
- `removed members are ignored`: Checked on state changes. A removal is recorded, and the removed member's commands are
  not executed.
- `a member that lost data stays silent`: Checked after a wipe or rollback. The member neither votes nor acknowledges.
- `admitted peers are recorded`: Checked on admitting a connection. The peer's incarnation is on disk.
- `handshakes precede Raft messages`: Checked when the first connections open. Every known peer has responded or is
  unreachable.
- `snapshot installation steps are durable`: Checked on each directory change, once a snapshot installation is decided.
- `a snapshot installation completes`: Checked on each start.
- `no healthy member is refused`, `no healthy disk is rejected`: Checked when a process exits by itself. No rejection or
  storage error without a fault.
- `state machine safety`: Checked at every applied index. Checksums match; whole states match at every 64th index and at
  the end.
- `the store does what the model does`: Checked on every executed entry and many reads. Revisions, executed commands and
  responses match; all keys match at every 64th index and each start.
- `every change is in the checksum`: Checked on every entry that changes state.
- `a lease never expires early`: Checked on first expiry and on renewal responses. Counted from the holder's request.
- `a renewal is confirmed by a leader`: Checked on renewal responses. The term had not ended before the request.
- `a lock has one holder`: Checked when a client is told that it holds the lock. Clients abandon slow members and ask
  others with the same lease.
- `an ended lease deletes exactly its keys`: Checked when a lease ends. Compares all keys and leases.
- `a healthy member is never called corrupt`: Checked twice a second, if members compare states. No member reports a
  healthy member as corrupt, including that member itself.
- `every event once, in order`: Checked on watch responses. Whole, executed revisions match the committed entries;
  progress reports are correct.
- `what is compacted is removed`: Checked at every 64th index and each start. Unless a compaction is pending.
- `requests are atomic`: Checked on multi-key reads and deletes. Also during sliced execution.
- `the past does not change`: Checked on reads of old revisions. Unless compacted.
- `a quorum confirms each read`, `a read sees all earlier commits`: Checked on ReadIndex responses. The quorum confirms
  after the request; earlier commits are visible.
- `no response is stale`: Checked on every response. Its revision is no older than any reported before the request.
- `linearizability`: Checked at the end. Covers the clients' history.
- `a healed majority makes progress`, `all members catch up`: Checked after the faults. Within a bounded virtual time.
- `what counts as durable is on the disk`: Checked when the durable state advances. Entries, term, vote and commit index
  would survive power loss.
- `truncation is durable before a segment is deleted`: Checked on deleting a log segment. The durable truncation mark
  covers the segment.
- `a truncation mark matches its index`: Checked on setting the truncation mark. Term and configuration match the state
  at that index.
- `the log keeps entries after a snapshot in transit`, `the log keeps entries that a follower lacks`: Checked on setting
  the truncation mark. Entries needed after a snapshot or by a follower are kept, within the log's limits.
- `a checkpoint matches its index`: Checked after a checkpoint. Term, checksum, revision and configuration match.
- `uncommitted bytes are counted`: Checked on leaders. The count of uncommitted bytes is zero when everything is
  committed.
- `an append is answered`: Checked on accepting an append. In its term, to its sender.
- `what a member lacks is sent`: Checked on leader ticks. While the member responds.
- `writes resume when there is space`: Checked 15 seconds after the last full disk or exceeded quota. No member still
  refuses writes for space.
- `pending requests are resent`: Checked every fifth tick. Requests and commands are resent when due, and at once to a
  new leader.
- `what counts as proposed is in the log`: Checked every fifth leader tick. Commands that the leader would drop as
  duplicates get executed.
- `the version rises when every member is ready`: Checked on proposing a version, and at the end. The version rises if,
  and only if, every member has run a release that supports it.
- `no member executes an unknown command`: Checked on every entry, on older releases. The member stops, which is allowed
  only if it was downgraded as the version rose.
- `no defect`: Checked always. No unexpected exception, and no infinite loop within one iteration.
"""
