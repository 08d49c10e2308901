"""Password hashing with Argon2id. Hashes are deliberately expensive, so they run one at a time in a bounded queue."""

import asyncio
import time
import unicodedata
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from plasmacloud.iam.password_strength import MAX_CHARS, check_length, check_new_password
from plasmacloud.iam.plans import IamError

MEMORY_KIB: Final = 64 * 1024
_PASSES: Final = 3
"""The passes and memory that RFC 9106 recommends when memory is scarce. One lane limits a hash to one core."""
LONGEST_WAIT_S: Final = 4.0
"""The maximum queueing time. `plasma` times out a second later, so longer waits are rejected immediately."""

T = TypeVar("T")


class TooManyLogins(IamError):
    """The server has more concurrent logins than it can check."""


class Passwords:
    """The password hasher of one process. ``memory_kib`` applies to new hashes; stored ones carry their parameters."""

    def __init__(self, memory_kib: int = MEMORY_KIB, longest_wait_s: float = LONGEST_WAIT_S) -> None:
        self._hasher = PasswordHasher(time_cost=_PASSES, memory_cost=memory_kib, parallelism=1)
        self._longest_wait_s = longest_wait_s
        self._took_s = 0.1  # duration of the latest hash; initially an estimate
        self._thread = ThreadPoolExecutor(1, "plasma-passwords")
        self._waiting = 0

    def close(self) -> None:
        """Shut down the hashing thread, cancelling queued work."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash_new(self, password: str, user: str) -> str:
        """Hash a password that a user has chosen. Raises `IamError` if its length is invalid or it is trivial."""
        await asyncio.get_running_loop().run_in_executor(self._thread, check_new_password, password, user)
        return await self.hash(password)

    async def hash(self, password: str) -> str:
        """Hash a password. Raises `IamError` if its length is invalid."""
        check_length(password)
        return await self._run(lambda: self._hasher.hash(_normalized(password)))

    async def is_right(self, password: str, hashed: str) -> bool:
        """Verify a password. An empty ``hashed`` fails after the same delay, so that timing reveals nothing."""
        if len(password) > MAX_CHARS:
            return False

        def compute() -> bool:
            if not hashed:
                self._hasher.hash(_normalized(password))
                return False
            try:
                return self._hasher.verify(hashed, _normalized(password))
            except (VerificationError, InvalidHashError):
                return False

        return await self._run(compute)

    async def _run(self, compute: Callable[[], T]) -> T:
        if self._waiting * self._took_s > self._longest_wait_s:
            raise TooManyLogins("too many concurrent logins", hint="try again in a few seconds")

        def compute_and_time() -> T:
            begun_s = time.monotonic()
            try:
                return compute()
            finally:
                self._took_s = time.monotonic() - begun_s

        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, compute_and_time)
        finally:
            self._waiting -= 1


def _normalized(password: str) -> bytes:
    """Normalise to NFC, since keyboards encode accented letters differently (RFC 8265, section 4.2)."""
    return unicodedata.normalize("NFC", password).encode(errors="surrogatepass")
