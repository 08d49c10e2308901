"""Second factors and the strength of passwords, without a store."""

import asyncio
from base64 import b32encode
from types import SimpleNamespace

import msgspec
import pyotp
import pytest
from vm_cluster import MemoryStore

from plasmacloud.iam.password_strength import WeakPassword, check_new_password, generate_password
from plasmacloud.iam.second_factors import SecondFactors, WrongCode
from plasmacloud.iam.totp import Outcome, attempt, with_recovery_codes
from plasmacloud.identity.records import SECOND_FACTORS, SecondFactor, check_name, user_name

FACTOR = SecondFactor(secret=b32encode(b"12345678901234567890").decode(), confirmed=True)
NOW_S = 1_800_000_000


def code(at_s: int) -> str:
    return pyotp.TOTP(FACTOR.secret).at(at_s)


@pytest.mark.parametrize(("at_s", "digits"), [(59, "287082"), (1111111109, "081804"), (20000000000, "353130")])
def test_the_test_vectors_of_rfc_6238_are_accepted(at_s: int, digits: str) -> None:
    assert attempt(FACTOR, f"{digits[:3]} {digits[3:]}", at_s)[1] is Outcome.ACCEPTED


def test_a_clock_may_be_one_step_off() -> None:
    outcomes = [attempt(FACTOR, code(NOW_S + off), NOW_S)[1] for off in (-60, -30, 0, 30, 60)]
    assert outcomes == [Outcome.WRONG, *[Outcome.ACCEPTED] * 3, Outcome.WRONG]


def test_neither_a_used_code_nor_an_earlier_one_is_accepted() -> None:
    used, _ = attempt(FACTOR, code(NOW_S), NOW_S)
    outcomes = [attempt(used, code(NOW_S + off), NOW_S)[1] for off in (-30, 0, 30)]
    assert outcomes == [Outcome.USED, Outcome.USED, Outcome.ACCEPTED]


def test_guesses_are_limited_to_a_few_dozen_a_day() -> None:
    factor, checked = FACTOR, 0
    for second in range(0, 86_400, 10):
        factor, outcome = attempt(factor, "guess", NOW_S + second)
        checked += outcome is Outcome.WRONG
    assert checked == 34
    assert attempt(factor, code(NOW_S + second), NOW_S + second)[1] is Outcome.LOCKED
    later_s = int(factor.locked_until_s)
    assert attempt(factor, code(later_s), later_s)[0].failures == 0


def test_a_recovery_code_works_once_even_during_a_pause() -> None:
    factor, codes = with_recovery_codes(FACTOR)
    assert not set(codes) & set(factor.recovery)
    for text in ("", "é", "\ud800", "0" * 1000, "000000"):
        factor, _ = attempt(factor, text, NOW_S)
    assert factor.locked_until_s > NOW_S
    factor, outcome = attempt(factor, codes[3].upper(), NOW_S)
    assert (outcome, len(factor.recovery)) == (Outcome.ACCEPTED, 9)
    assert attempt(factor, codes[3], NOW_S)[1] is Outcome.WRONG


@pytest.mark.parametrize(
    "password", ["password", "12345678", "qwertyuiop", "Password1!", "plasmacloud", "katarzyna.w1", "a" * 200]
)
def test_trivial_passwords_are_refused(password: str) -> None:
    with pytest.raises(WeakPassword, match="too easy to guess"):
        check_new_password(password, "katarzyna.w")


def test_other_passwords_are_accepted() -> None:
    for password in ("correct horse", "żółta łódź płynie", generate_password()):
        check_new_password(password, "ann")


@pytest.mark.parametrize(
    "name", ["ann+cloud@example.org", "Ann_example.org#EXT#@a-rather-long-tenant-name-of-the-host.onmicrosoft.com"]
)
def test_names_from_providers_are_valid(name: str) -> None:
    assert check_name(user_name(name), "user") == name.lower()


class RacingClient:
    """A store client in which parallel requests all read a record before any of them writes it."""

    def __init__(self):
        self.store = MemoryStore()
        self.store.put(SECOND_FACTORS + "ann", msgspec.json.encode(FACTOR))

    async def get(self, key):
        return SimpleNamespace(first=self.store.view.get(key))

    async def txn(self, txn):
        await asyncio.sleep(0)
        return SimpleNamespace(succeeded=self.store.commit(txn))


def check_in_parallel(*codes):
    """Return the outcome of each code, and the stored factor."""

    async def main():
        factors = SecondFactors(RacingClient(), lambda: NOW_S)
        outcomes = await asyncio.gather(*(factors.check("ann", each) for each in codes), return_exceptions=True)
        return outcomes, await factors.read("ann")

    return asyncio.run(main())


def test_parallel_logins_cannot_share_a_code() -> None:
    (first, second), _ = check_in_parallel(code(NOW_S), code(NOW_S))
    assert first is None
    assert isinstance(second, WrongCode)


def test_parallel_wrong_codes_are_all_counted() -> None:
    _, factor = check_in_parallel("000000", "000001")
    assert factor.failures == 2
