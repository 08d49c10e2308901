"""Password hashing is slow by design, so a login that would time out in the queue is refused at once."""

import asyncio

import pytest

from plasmacloud.iam.passwords import MAX_CHARS, Passwords, TooManyLogins
from plasmacloud.iam.plans import IamError


def test_password_checks_beyond_the_queue_time_limit_are_refused() -> None:
    async def main(longest_wait_s: float) -> list[object]:
        passwords = Passwords(64, longest_wait_s)
        try:
            hashed = await passwords.hash("correct horse")
            three = (passwords.is_right(text, hashed) for text in ("correct horse", "correct horse", "wrong horse"))
            return [*await asyncio.gather(*three, return_exceptions=True)]
        finally:
            passwords.close()

    assert asyncio.run(main(60.0)) == [True, True, False]
    first, *others = asyncio.run(main(0.0))
    assert first is True
    assert [type(other) for other in others] == [TooManyLogins, TooManyLogins]


@pytest.mark.parametrize(
    ("chosen", "typed", "right"),
    [
        ("x" * MAX_CHARS, "x" * MAX_CHARS, True),
        ("x" * 100 + "a", "x" * 100 + "b", False),
        ("caf\u00e9 au lait", "cafe\u0301 au lait", True),
        ("correct horse", "correct horse\0", False),
        ("correct horse", "x" * 2**20, False),
    ],
    ids=["longest", "late-difference", "other-keyboard", "nul", "megabyte"],
)
def test_every_character_of_a_password_is_significant(chosen, typed, right) -> None:
    passwords = Passwords(64)
    hashed = asyncio.run(passwords.hash(chosen))
    assert hashed.startswith("$argon2id$")
    assert asyncio.run(passwords.is_right(typed, hashed)) is right
    passwords.close()


def test_invalid_hashes_never_match_and_invalid_password_lengths_are_refused() -> None:
    passwords = Passwords(64)
    for hashed in ("", "correct horse", "$argon2id$v=19$m=64"):
        assert not asyncio.run(passwords.is_right("correct horse", hashed))
    for password in ("short", "x" * (MAX_CHARS + 1)):
        with pytest.raises(IamError, match="at least 8 characters and at most 256"):
            asyncio.run(passwords.hash(password))
    passwords.close()
