"""Password hashing with bcrypt, compatible with etcd's hashes.

A hash deliberately takes tens of milliseconds of CPU time, so hashes are computed one at a time on a dedicated thread,
and requests are rejected when the queue is full. Successful checks are cached per hash, because all clients of a user
log in at once after a failover.
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from plasmacloud.chainfire.auth.errors import PASSWORD_TOO_LONG
from plasmacloud.rpc.status import RpcError, StatusCode

_MOST_BYTES: Final = 72  # bcrypt ignores anything longer
_MOST_WAITING: Final = 1000
_MOST_KNOWN: Final = 10_000

T = TypeVar("T")


class Passwords:
    """A member's password hasher. Each increment of ``cost`` doubles the hashing time."""

    def __init__(self, cost: int, *, too_many: str) -> None:
        """Create the hasher. ``too_many`` is the error message for a full queue."""
        self._cost = cost
        self._too_many = too_many
        self._thread = ThreadPoolExecutor(1, "plasma-passwords")
        self._waiting = 0
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, bytes] = {}  # hash -> keyed digest of the matching password

    def close(self) -> None:
        """Stop the hashing thread and cancel queued work."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash(self, password: str) -> bytes:
        """Return a new hash of the password. Raises `RpcError` for an invalid password or a full queue."""
        data = password.encode()
        if len(data) > _MOST_BYTES:
            raise RpcError(*PASSWORD_TOO_LONG)

        def compute() -> bytes:
            import bcrypt  # imported lazily: only needed with authentication

            return bcrypt.hashpw(data, bcrypt.gensalt(self._cost, prefix=b"2a"))

        try:
            return await self._run(compute)
        except ValueError as error:
            raise RpcError(StatusCode.INVALID_ARGUMENT, f"chainfire: invalid password: {error}") from None

    async def is_right(self, password: str, hashed: bytes) -> bool:
        """Return whether the password matches the hash. Raises `RpcError` if the queue is full."""
        data = password.encode()[:_MOST_BYTES]

        def compute() -> bool:
            import bcrypt

            if self._is_known(data, hashed):  # an earlier request in the queue has verified it
                return True
            try:
                right = bcrypt.checkpw(data, hashed)
            except ValueError:  # not a hash: the user has no password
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
