"""The size limit of a member's applied state: etcd's ``--quota-backend-bytes``.

The size is that of the file pages that hold data, plus what the next checkpoint will write. Pages freed by deletions
and compactions do not count, although the file does not shrink, because they are reused. So no defragmentation is
needed, and an exceeded quota clears automatically.

This module is pure; `disk_space` acts on the result.
"""

DEFAULT_QUOTA_BYTES = 8 << 30
"""The largest quota that etcd recommends. etcd's own default is 2 GiB."""
_LEAST_HEADROOM_BYTES = 64 << 20
_CLEAR_BELOW = 0.95
"""The share of the quota below which the alarm clears. Without this margin it would return with the next write."""


class Quota:
    """A member's storage quota. A ``limit_bytes`` of 0 means no limit."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.stored_bytes = 0
        """The size of the state on disk, including the checkpoint being written."""
        self.exceeded = False

    def check(self, unsaved_bytes: int) -> bool:
        """Return whether the state exceeds the quota, counting ``unsaved_bytes`` that are only in memory."""
        least = self.limit_bytes * _CLEAR_BELOW if self.exceeded else self.limit_bytes
        self.exceeded = 0 < least < self.stored_bytes + unsaved_bytes
        return self.exceeded

    def has_headroom(self, unsaved_bytes: int) -> bool:
        """Return whether the control plane may still write. It can exceed the quota by a tenth."""
        excess_bytes = self.stored_bytes + unsaved_bytes - self.limit_bytes
        return not self.limit_bytes or excess_bytes < max(self.limit_bytes // 10, _LEAST_HEADROOM_BYTES)
