"""Passwords are hashed with bcrypt, as in etcd, and successful checks are cached."""

import asyncio
from typing import Any

import bcrypt
import pytest

from plasmacloud.chainfire.auth.passwords import Passwords
from plasmacloud.rpc.status import RpcError

OF_ETCD = b"$2a$04$oeNaAbjmzGFuheo8Nwqv3eO2yJ5y6cVqB4NOjlUvqqh2HzXuyWD9S"


def test_a_hash_verifies_only_its_own_password() -> None:
    async def main() -> None:
        passwords = Passwords(4, too_many="too many")
        hashed = await passwords.hash("geheim ä")
        assert hashed.startswith(b"$2a$04$")
        assert await passwords.is_right("geheim ä", hashed)
        assert not await passwords.is_right("geheim", hashed)
        assert not await passwords.is_right("", b"")
        with pytest.raises(RpcError, match="72 bytes"):
            await passwords.hash("x" * 73)
        passwords.close()

    asyncio.run(main())


def test_only_successful_password_checks_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        passwords = Passwords(4, too_many="too many")
        hashed = await passwords.hash("right")
        asked: list[bytes] = []
        check: Any = bcrypt.checkpw
        monkeypatch.setattr(bcrypt, "checkpw", lambda data, hashed: asked.append(data) or check(data, hashed))
        assert await asyncio.gather(*(passwords.is_right("right", hashed) for _ in range(9))) == [True] * 9
        assert not any([await passwords.is_right("wrong", hashed) for _ in range(2)])
        assert asked == [b"right", b"wrong", b"wrong"]
        passwords.close()

    asyncio.run(main())
