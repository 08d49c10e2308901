"""Counts the times that a client has seen its store go back in time.

A store whose machines are reverted to a snapshot keeps its cluster ID, and uses the same revisions and lease IDs again
for other changes. Watches and mirrors detect that when they reconnect. One detection is enough for the whole client:
all its mirrors load their keys again, and all its leases end, together with the locks and leaderships on them.
"""

from collections.abc import Callable

from plasmacloud.base.logging import get_logger
from plasmacloud.client.errors import RolledBack
from plasmacloud.rpc.status import StatusCode

log = get_logger("client")


class Timeline:
    """Two revisions can be compared only if ``rollbacks`` was the same when each of them was read."""

    def __init__(self) -> None:
        self.rollbacks = 0
        self.listeners: list[Callable[[], None]] = []
        """The functions to call after each rollback. They must not raise."""

    def report(self, rollbacks: int, revision: int) -> RolledBack:
        """Note that the store has lost a revision, which was read after so many ``rollbacks``. Return the error."""
        if rollbacks == self.rollbacks:
            log.error("the store has gone back in time; reloading its records", lost_revision=revision)
            self.rollbacks += 1
            for listener in tuple(self.listeners):
                listener()
        reason = f"the store has gone back in time, and has lost changes up to revision {revision}"
        hint = "read the range again, then watch from the revision after that read"
        return RolledBack(reason, code=StatusCode.OUT_OF_RANGE, reason=reason, hint=hint)
