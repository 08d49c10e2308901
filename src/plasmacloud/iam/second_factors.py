"""The second factors in the store: enrolment, the check at a login, and removal.

Every attempt is written with a compare-and-swap before its outcome is revealed. Parallel requests, even at different
identity servers, therefore cannot use one code twice or guess faster.

The password hash of an enrolled user is stored with the prefix `GUARDED`. Code that checks only the password cannot
read that hash, and so refuses the login instead of skipping the second factor.
"""

import math
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.client import Client, Txn, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.iam import totp
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.plans import IamError, LoginRefused, NotFound, Plan
from plasmacloud.identity import records
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import Password, SecondFactor, User

GUARDED: Final = "totp:"
_ATTEMPTS: Final = 5


class CodeRequired(LoginRefused):
    """The password is right, but the user has a second factor and gave no code."""


class WrongCode(LoginRefused):
    """A code is wrong or has been used before."""


class TooManyCodes(LoginRefused):
    """Codes are not being checked, because too many were wrong."""


class SecondFactors:
    """Manages the users' second factors. Methods raise `IamError` and `ClientError`. ``now`` returns Unix time."""

    def __init__(self, client: Client, now: Callable[[], float]) -> None:
        self._client = client
        self._now = now

    async def read(self, name: str) -> SecondFactor | None:
        """Return a user's confirmed second factor, or None."""
        factor, _ = await self._read(name)
        return factor if factor is not None and factor.confirmed else None

    async def enrolled(self) -> set[str]:
        """Return the names of the users who have a confirmed second factor."""
        found = (await self._client.get(records.SECOND_FACTORS, prefix=True)).kvs
        confirmed = (kv for kv in found if msgspec.json.decode(kv.value, type=SecondFactor).confirmed)
        return {kv.key.decode().removeprefix(records.SECOND_FACTORS) for kv in confirmed}

    async def check(self, name: str, code: str) -> None:
        """Consume a code of a user whose password is right, if the user has a second factor."""
        for _ in range(_ATTEMPTS):
            factor, revision = await self._read(name)
            if factor is None or not factor.confirmed:
                return
            if not code:
                hint = "give the code from your authenticator app, or a recovery code"
                raise CodeRequired(f"{name} has a second factor", hint=hint)
            after, outcome = totp.attempt(factor, code, self._now())
            if after == factor or await self._swap(name, after, revision):
                self._reveal(after, outcome)
                return
        raise TooManyCodes("too many codes are being checked at once", hint="try again")

    async def begin(self, name: str) -> SecondFactor:
        """Store and return a new, unconfirmed secret."""
        before, revision = await self._read(name)
        if before is not None and before.confirmed:
            raise IamError(f"{name} already has a second factor", hint="remove it first: plasma iam totp disable")
        factor = totp.new_factor()
        if not await self._swap(name, factor, revision):
            raise IamError("another enrolment has just begun", hint="try again")
        return factor

    async def confirm(self, name: str, code: str) -> list[str]:
        """Make logins require the unconfirmed secret, given a code for it. Return the recovery codes."""
        pending, revision = await self._read(name)
        if pending is None or pending.confirmed:
            raise IamError("no enrolment is in progress", hint="begin with: plasma iam totp enable")
        after, outcome = totp.attempt(pending, code, self._now())
        if after != pending and not await self._swap(name, after, revision):
            raise IamError("the enrolment has changed meanwhile", hint="begin again")
        self._reveal(after, outcome)
        factor, codes = totp.with_recovery_codes(msgspec.structs.replace(after, confirmed=True))
        await self._set(name, name, f"enable the second factor of {name}", factor)
        return codes

    async def remove(self, by: str, name: str) -> None:
        """Remove a user's second factor."""
        if await self.read(name) is None:
            raise NotFound(f"{name} has no second factor")
        await self._set(by, name, f"remove the second factor of {name}", None)

    async def guard(self, name: str, hashed: str) -> str:
        """Return a new password hash in the form in which it must be stored for this user."""
        return hashed if await self.read(name) is None else GUARDED + hashed

    async def _set(self, by: str, name: str, what: str, factor: SecondFactor | None) -> None:
        user: User | None = (await read_now(self._client)).users.get(name)
        stored = (await self._client.get(records.PASSWORDS + name)).first

        def plan(directory: Directory) -> Plan:
            if directory.users.get(name) != user:  # A new password also changes the user's epoch.
                raise IamError(f"user {name} has changed meanwhile", hint="try again")
            planned: Plan = {records.SECOND_FACTORS + name: factor}
            if stored is not None:
                hashed = msgspec.json.decode(stored.value, type=Password).hashed.removeprefix(GUARDED)
                planned[records.PASSWORDS + name] = Password(hashed=hashed if factor is None else GUARDED + hashed)
            return planned

        await change(self._client, by, what, plan)

    async def _read(self, name: str) -> tuple[SecondFactor | None, int]:
        found = (await self._client.get(records.SECOND_FACTORS + name)).first
        return (None, 0) if found is None else (msgspec.json.decode(found.value, type=SecondFactor), found.mod_revision)

    async def _swap(self, name: str, factor: SecondFactor, revision: int) -> bool:
        key = records.SECOND_FACTORS + name
        stored = (await self._client.get(key)).first
        txn = Txn().when(mod_revision(key) == revision).then(put(key, rewrite(stored, factor)))
        return (await self._client.txn(txn)).succeeded

    def _reveal(self, factor: SecondFactor, outcome: totp.Outcome) -> None:
        match outcome:
            case totp.Outcome.LOCKED:
                left_s = math.ceil(factor.locked_until_s - self._now())
                raise TooManyCodes("too many wrong codes", hint=f"wait {left_s} seconds, or use a recovery code")
            case totp.Outcome.USED:
                raise WrongCode("this code has already been used", hint="wait for the next one")
            case totp.Outcome.WRONG:
                raise WrongCode("wrong code", hint="check that the clock of the authenticator is right")
