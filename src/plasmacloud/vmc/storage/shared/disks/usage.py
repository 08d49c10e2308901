"""Tracks what this server's running requests use, so that its cleanup leaves that alone."""

import asyncio
import collections
import contextlib
from collections.abc import Iterator


class Usage:
    """Counts the users of snapshot IDs and image names. ``cleanup_due`` is set whenever one is released."""

    def __init__(self) -> None:
        self.cleanup_due = asyncio.Event()
        self.releases = 0
        self._users = collections.Counter[str]()

    def __contains__(self, name: str) -> bool:
        return name in self._users

    @contextlib.contextmanager
    def using(self, *names: str) -> Iterator[None]:
        self._users.update(names)
        try:
            yield
        finally:
            self._users -= collections.Counter(names)
            self.releases += 1
            self.cleanup_due.set()
