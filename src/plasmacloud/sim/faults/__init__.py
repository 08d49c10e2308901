"""Injects the faults of a schedule into a simulated cluster.

Most seeds omit more than half of the fault kinds, and inject the others at 0.4, 1 or 2 times their usual interval.
Other seeds inject a few kinds frequently. Network impairments and clock drift of up to 2 % apply throughout a run, as
drawn from the seed.

- `kill`, `restart`: A process is killed, or shuts down gracefully.
- `power`, `power-all`: One or all machines lose power. Each unsynced sector and directory entry is independently lost
  or kept.
- `ambush`: Power fails right after a vote or during background work. Alternatively only the process dies, and its
  successor reads unsynced data.
- `torn-write`: Power fails during a log write, and only some sectors persist.
- `false-start`: A process or machine crashes while opening its data or installing a snapshot, often between
  installation steps.
- `pause`: A process is paused. Half the time, leadership changes meanwhile, so that it hears two leaders, or changes
  and returns.
- `partition`, `one-way`: Traffic is blocked in both directions, or in one.
- `slow-link`, `cut`, `silent-drop`: A link is slow, a connection is reset, or a connection is lost silently.
- `isolate-each-leader`: Each successive leader is isolated and given writes and a membership change. Half the time, it
  leads again on its return.
- `kill-leader-after-commit`: The leader is cut off from one follower for a few entries, and dies when they commit.
- `partition-after-reconfig`: The network splits right after a membership change takes effect.
- `slow-disk`, `full-disk`: A disk is slow or full. Half the time, only the applied state lacks space.
- `full-disks`, `quota`: All members have full disks, or exceed their quotas.
- `alter`: A member's state appears to diverge. A member that is reported corrupt is rebuilt.
- `failed-sync`, `failed-read`: A sync or read fails. Earlier writes may or may not persist.
- `corrupt`, `misdirect`: Bits flip in the log, a record or the peer registry; a sector is misplaced; or a log file, or
  the end of an earlier one, disappears.
- `clock-jump`: A machine's wall clock jumps.
- `transfer`: Leadership is transferred. Half the time, the two members lose contact or a third is paused.
- `upgrade`: Members are upgraded one by one. Some are downgraded again until the cluster version rises.
- `join`, `leave`, `replace`: A member is added, removed, or replaced in a joint change.
- `wipe`: A disk is emptied, and its member is replaced.
- `amnesia`, `set-back`: Like `wipe`, but the member first restarts on the empty disk, or on an earlier copy.
"""
