"""A member's internal size limits: batches, slices and log retention.

No flag changes them. They are values rather than constants so that tests with small limits can reach branches that
would otherwise take gigabytes of data.
"""

import msgspec

from plasmacloud.chainfire.mvcc.slices import SLICE_KEYS
from plasmacloud.chainfire.replica.batching import DEFAULT_LIMIT_S
from plasmacloud.chainfire.snapshots.transfer import TransferConfig
from plasmacloud.chainfire.state.cluster_version import NEWEST
from plasmacloud.raft.state import Config as RaftConfig
from plasmacloud.raft_storage.wal import DEFAULT_SEGMENT_BYTES, DEFAULT_WINDOW_BYTES


class Tuning(msgspec.Struct, frozen=True, kw_only=True):
    """The internal limits of a member.

    The IDs and timeouts of ``raft`` and the rate of ``transfer`` are filled in from the configuration.
    ``newest_version`` is the newest supported cluster version; simulations lower it to imitate an older release.
    """

    newest_version: int = NEWEST
    raft: RaftConfig = RaftConfig(id=1)
    transfer: TransferConfig = TransferConfig()
    segment_bytes: int = DEFAULT_SEGMENT_BYTES
    window_bytes: int = DEFAULT_WINDOW_BYTES  # the newest log entries, kept in memory
    batch_bytes: int = 1 << 20  # a batch of commands is closed beyond this size
    entry_bytes: int = 4 << 20  # an entry of several batches is closed beyond this size
    gather_s: float = DEFAULT_LIMIT_S  # longest wait for more commands to share an entry with
    slice_keys: int = SLICE_KEYS  # an entry that changes more keys is applied in slices
    unsaved_bytes: int = 64 << 20  # more unsaved state than this triggers an early checkpoint
    keep_entries: int = 10_000  # entries kept beyond what all members have, for a member that just restarted
    max_entries: int = 200_000  # most entries kept for a lagging member; beyond that it gets a snapshot
    max_log_bytes: int = 512 << 20  # approximate size limit of the log
