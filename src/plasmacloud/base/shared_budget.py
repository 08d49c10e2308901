"""A resource that the tenants of a server share, and that none of them can use up."""

import threading
from collections import Counter


class SharedBudget:
    """A thread-safe budget. A tenant must leave a quarter as much free as it already holds.

    A lone tenant thus gets about four fifths, and the last unit goes only to a tenant that holds nothing.
    """

    def __init__(self, total: float) -> None:
        self.free = total
        self._held, self._changed = Counter[str](), threading.Condition()

    def take(self, tenant: str, amount: int = 1, timeout_s: float = 0.0) -> bool:
        """Take an amount, or return False if it does not become available in time."""
        with self._changed:
            if taken := self._changed.wait_for(lambda: amount + self._held[tenant] / 4 <= self.free, timeout_s):
                self.free -= amount
                self._held[tenant] += amount
            return taken

    def give_back(self, tenant: str, amount: int = 1) -> None:
        with self._changed:
            self.free += amount
            self._held[tenant] -= amount
            if not self._held[tenant]:
                del self._held[tenant]
            self._changed.notify_all()
