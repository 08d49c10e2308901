"""The check that rejects trivial new passwords. Existing passwords are never checked again."""

import re
import secrets
from typing import Final

from plasmacloud.iam.plans import IamError

MIN_CHARS: Final = 8
MAX_CHARS: Final = 256
_MIN_SCORE: Final = 2
"""zxcvbn's score for at least a million guesses."""
_JUDGED_CHARS: Final = 64
"""The length of the prefix that is judged, because zxcvbn's run time grows quickly with the length."""
_OBVIOUS: Final = ("plasmacloud", "plasma", "cloud")
_ALPHABET: Final = "abcdefghijkmnpqrstuvwxyz23456789"


class WeakPassword(IamError):
    """A new password is too easy to guess."""


def check_length(password: str) -> None:
    """Raise `IamError` if a password is too short or too long."""
    if not MIN_CHARS <= len(password) <= MAX_CHARS:
        raise IamError(f"a password must have at least {MIN_CHARS} characters and at most {MAX_CHARS}")


def check_new_password(password: str, user: str = "") -> None:
    """Raise `IamError` if a password is too short, too long, common, or made of the user's or the product's name."""
    from zxcvbn import zxcvbn  # Its word lists are loaded only by processes that set passwords.

    check_length(password)
    known: list[object] = [*_OBVIOUS, *filter(None, [user, *re.split(r"[^a-z0-9]+", user)])]
    result = zxcvbn(password[:_JUDGED_CHARS], user_inputs=known)
    if result["score"] < _MIN_SCORE:
        why = result["feedback"]["warning"].rstrip(".")
        raise WeakPassword(
            "the password is too easy to guess" + (f": {why[0].lower()}{why[1:]}" if why else ""),
            hint="use several unrelated words, or let a password manager generate one",
        )


def random_groups(count: int) -> str:
    """Return groups of four random characters that cannot be confused with each other. Each group has 20 bits."""
    return "-".join("".join(secrets.choice(_ALPHABET) for _ in range(4)) for _ in range(count))


def generate_password() -> str:
    """Return a random password of 100 bits."""
    return random_groups(5)
