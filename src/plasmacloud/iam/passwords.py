"""Passwords and their hashes, by Argon2id, which is costly on purpose: one at a time, for no more than can wait."""

import asyncio
import time
import unicodedata
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from plasmacloud.iam.plans import IamError

MIN_CHARS: Final = 8
MAX_CHARS: Final = 256
MEMORY_KIB: Final = 64 * 1024
_PASSES: Final = 3
"""Memory and passes as RFC 9106 recommends where memory is scarce; in one lane, so that a hash takes one core."""
LONGEST_WAIT_S: Final = 4.0
"""`plasma` gives up a second later. Who would wait longer is told to come back, instead of being answered in vain."""

T = TypeVar("T")


class TooMany(IamError):
    """More log in than this server can check."""


class Passwords:
    """Of one process. ``memory_kib``: for a new hash; one that is there says itself how it was made."""

    def __init__(self, memory_kib: int = MEMORY_KIB, longest_wait_s: float = LONGEST_WAIT_S) -> None:
        self._hasher = PasswordHasher(time_cost=_PASSES, memory_cost=memory_kib, parallelism=1)
        self._longest_wait_s = longest_wait_s
        self._took_s = 0.1  # the newest hash; a guess before the first one
        self._thread = ThreadPoolExecutor(1, "plasma-passwords")
        self._waiting = 0

    def close(self) -> None:
        """What waits is dropped."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash(self, password: str) -> str:
        """A new hash. Raises `IamError` for what cannot be a password."""
        if not MIN_CHARS <= len(password) <= MAX_CHARS:
            raise IamError(f"a password has at least {MIN_CHARS} characters, and at most {MAX_CHARS}")
        return await self._run(lambda: self._hasher.hash(_normalized(password)))

    async def is_right(self, password: str, hashed: str) -> bool:
        """Whether the hash is of this password. ``hashed`` empty: no, after as long a time, which tells nobody why."""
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
            raise TooMany("too many log in at once", hint="try again in some seconds")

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
    """One keyboard sends an accented letter as one character, another as two (RFC 8265, 4.2)."""
    return unicodedata.normalize("NFC", password).encode(errors="surrogatepass")
