"""Passwords and their hashes: bcrypt, as etcd has it, so that hashes of one are good for the other.

A hash is slow on purpose, tens of milliseconds of a core. So it is made and checked on a thread of its own, one after
the other; whoever finds too many waiting is sent away. A password that was right is not computed again as long as the
hash is the same: after a failover all clients of a user log in at once.
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from plasmacloud.chainfire.auth.errors import PASSWORD_TOO_LONG
from plasmacloud.rpc.status import RpcError, StatusCode

_MOST_BYTES: Final = 72  # bcrypt looks at no more
_MOST_WAITING: Final = 1000
_MOST_KNOWN: Final = 10_000

T = TypeVar("T")


class Passwords:
    """Of one member. ``cost``: the hash takes twice as long with each step more."""

    def __init__(self, cost: int, *, too_many: str) -> None:
        """``too_many``: what those are told who are sent away."""
        self._cost = cost
        self._too_many = too_many
        self._thread = ThreadPoolExecutor(1, "plasma-passwords")
        self._waiting = 0
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, bytes] = {}  # by hash: a keyed digest of the password that it is of

    def close(self) -> None:
        """What waits is dropped."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash(self, password: str) -> bytes:
        """A new hash. Raises `RpcError`."""
        data = password.encode()
        if len(data) > _MOST_BYTES:
            raise RpcError(*PASSWORD_TOO_LONG)

        def compute() -> bytes:
            import bcrypt  # not for members without users

            return bcrypt.hashpw(data, bcrypt.gensalt(self._cost, prefix=b"2a"))

        try:
            return await self._run(compute)
        except ValueError as error:
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"chainfire: this cannot be a password: {error}") from None

    async def is_right(self, password: str, hashed: bytes) -> bool:
        """Whether the hash is of this password. Raises `RpcError`."""
        data = password.encode()[:_MOST_BYTES]

        def compute() -> bool:
            import bcrypt

            if self._is_known(data, hashed):  # somebody who asked before has found out
                return True
            try:
                right = bcrypt.checkpw(data, hashed)
            except ValueError:  # no hash: he has no password
                return False
            if right:
                if len(self._known) >= _MOST_KNOWN:
                    self._known.clear()
                self._known[hashed] = self._digest(data)
            return right

        return self._is_known(data, hashed) or await self._run(compute)

    def _is_known(self, data: bytes, hashed: bytes) -> bool:
        known = self._known.get(hashed)
        return known is not None and hmac.compare_digest(known, self._digest(data))

    def _digest(self, data: bytes) -> bytes:
        return hmac.digest(self._key, data, "sha256")

    async def _run(self, compute: Callable[[], T]) -> T:
        if self._waiting >= _MOST_WAITING:
            raise RpcError(StatusCode.RESOURCE_EXHAUSTED, self._too_many)
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, compute)
        finally:
            self._waiting -= 1
