"""Simple auth tokens: random strings that are kept in each member's memory.

A login is a command in the Raft log, so every member learns the token and a client can use it at any of them. A member
drops a token that has been idle for its TTL, and all tokens when it restarts. Clients then log in again.
"""

from collections import OrderedDict
from collections.abc import Callable

_MAX_TOKENS = 100_000  # some 25 MB


class SimpleTokens:
    """A member's token table. ``ttl_s`` is the idle lifetime of a token; ``now`` returns monotonic seconds."""

    def __init__(self, ttl_s: float, now: Callable[[], float], *, most: int = _MAX_TOKENS) -> None:
        self._ttl_s = ttl_s
        self._now = now
        self._most = most
        self._tokens: OrderedDict[str, tuple[str, float]] = OrderedDict()  # (user, expiry), soonest expiry first

    def __len__(self) -> int:
        return len(self._tokens)

    def assign(self, token: str, name: str) -> None:
        """Record a login. If the table is full, the least recently used token is evicted."""
        now = self._now()
        tokens = self._tokens
        tokens[token] = name, now + self._ttl_s
        while len(tokens) > self._most or next(iter(tokens.values()))[1] <= now:
            tokens.popitem(last=False)

    def name_of(self, token: str) -> str | None:
        """Return the token's user and renew its TTL, or return None if it is unknown or expired."""
        found = self._tokens.get(token)
        if found is None:
            return None
        name, end = found
        now = self._now()
        if end <= now:
            del self._tokens[token]
            return None
        self._tokens[token] = name, now + self._ttl_s
        self._tokens.move_to_end(token)
        return name

    def forget(self, name: str) -> None:
        """Invalidate all tokens of a user."""
        for token in [token for token, (owner, _) in self._tokens.items() if owner == name]:
            del self._tokens[token]

    def forget_all(self) -> None:
        """Invalidate all tokens."""
        self._tokens.clear()
