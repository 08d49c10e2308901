"""Pure decisions about second factors: time-based one-time passwords (RFC 6238) and recovery codes.

A code is accepted once. After five wrong codes, each further one doubles a pause of up to an hour, which leaves an
attacker who knows the password about 24 guesses a day. Recovery codes have 80 bits and are exempt from the pause, so
that such an attacker cannot lock the user out.
"""

import hashlib
import hmac
import re
from enum import Enum
from typing import Final

import pyotp
from msgspec.structs import replace

from plasmacloud.iam.password_strength import random_groups
from plasmacloud.identity.records import SecondFactor

STEP_S: Final = 30
FREE_GUESSES: Final = 5
LONGEST_PAUSE_S: Final = 3600.0
RECOVERY_CODES: Final = 10
_DRIFT_STEPS: Final = 1
_ISSUER: Final = "PlasmaCloud"


class Outcome(Enum):
    """The result of presenting a code. With `LOCKED`, the code was not checked."""

    ACCEPTED = "accepted"
    WRONG = "wrong"
    USED = "used"
    LOCKED = "locked"


def new_factor() -> SecondFactor:
    """Return an unconfirmed factor with a random secret of 160 bits."""
    return SecondFactor(secret=pyotp.random_base32())


def enrolment_uri(factor: SecondFactor, user: str) -> str:
    """Return the ``otpauth://`` URI that authenticator apps read from a QR code."""
    return pyotp.TOTP(factor.secret).provisioning_uri(name=user, issuer_name=_ISSUER)


def with_recovery_codes(factor: SecondFactor) -> tuple[SecondFactor, list[str]]:
    """Replace the recovery codes, and return the new ones. The factor keeps only their hashes."""
    codes = [random_groups(4) for _ in range(RECOVERY_CODES)]
    return replace(factor, recovery=tuple(_digest(_plain(code)) for code in codes)), codes


def attempt(factor: SecondFactor, code: str, now_s: float) -> tuple[SecondFactor, Outcome]:
    """Check a code. The returned factor must be stored before the outcome is revealed."""
    code = _plain(code)
    accepted = replace(factor, failures=0, locked_until_s=0.0)
    if (digest := _digest(code)) in factor.recovery:
        return replace(accepted, recovery=tuple(each for each in factor.recovery if each != digest)), Outcome.ACCEPTED
    if now_s < factor.locked_until_s:
        return factor, Outcome.LOCKED
    now, codes = int(now_s // STEP_S), pyotp.HOTP(factor.secret)
    steps = range(now - _DRIFT_STEPS, now + _DRIFT_STEPS + 1)
    matching = [step for step in steps if hmac.compare_digest(codes.at(step).encode(), code.encode(errors="replace"))]
    if matching and max(matching) > factor.last_step:
        return replace(accepted, last_step=max(matching)), Outcome.ACCEPTED
    failures = factor.failures + 1
    pause_s = min(STEP_S * 2 ** min(failures - FREE_GUESSES, 16), LONGEST_PAUSE_S)
    locked_until_s = now_s + pause_s if failures >= FREE_GUESSES else 0.0
    return replace(
        factor, failures=failures, locked_until_s=locked_until_s
    ), Outcome.USED if matching else Outcome.WRONG


def _plain(code: str) -> str:
    return re.sub(r"[\s-]", "", code).lower()


def _digest(code: str) -> str:
    return hashlib.sha256(code.encode(errors="replace")).hexdigest()
