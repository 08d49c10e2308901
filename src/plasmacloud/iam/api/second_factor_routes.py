"""``/v1/second-factor``: the caller's TOTP second factor, and its reset by an administrator."""

import msgspec
from litestar import Controller, Response, delete, get, post

from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, Problem
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, IDENTIFIED, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.iam import totp
from plasmacloud.iam.api.problems import BUSY, CODE_REQUIRED, TOO_MANY_CODES, WRONG_CODE
from plasmacloud.iam.plans import IamError
from plasmacloud.iam.sessions import Sessions
from plasmacloud.identity.verifier import Caller, Verifier

_CHANGES = refusals(NOT_FOUND, CONFLICT, CODE_REQUIRED, WRONG_CODE, TOO_MANY_CODES, BUSY, STORE)
_SECRET = {"Cache-Control": "no-store"}


class SecondFactorStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a second factor. It is ``available`` only to users who log in with a password."""

    available: bool
    enabled: bool
    recovery_codes_left: int


class Proof(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The caller's password and, if they have a second factor, a code or a recovery code."""

    password: str
    code: str = ""

    def __repr__(self) -> str:
        return "Proof()"


class Enrolment(msgspec.Struct, frozen=True, kw_only=True):
    """A new TOTP secret in base32, and as an ``otpauth://`` URI for a QR code."""

    secret: str
    uri: str

    def __repr__(self) -> str:
        return "Enrolment()"


class FirstCode(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A code that shows that the authenticator has the new secret."""

    code: str


class RecoveryCodes(msgspec.Struct, frozen=True, kw_only=True):
    """Single-use codes that replace a lost authenticator. They are returned only once."""

    recovery_codes: list[str]

    def __repr__(self) -> str:
        return "RecoveryCodes()"


class SecondFactorRoutes(Controller):
    """Routes for the caller's own second factor."""

    path = "/v1/second-factor"
    tags = ["users"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="Get the caller's second factor", responses=refusals(STORE), opt=IDENTIFIED)
    async def get_second_factor(self, caller: Caller, sessions: Sessions, verifier: Verifier) -> SecondFactorStatus:
        """Return whether password logins need a code."""
        factor = await sessions.second_factors.read(caller.name)
        return SecondFactorStatus(
            available=_has_password(verifier, caller),
            enabled=factor is not None,
            recovery_codes_left=0 if factor is None else len(factor.recovery),
        )

    @post("/", status_code=200, summary="Begin to enrol a second factor", responses=_CHANGES, opt=IDENTIFIED)
    async def begin_enrolment(
        self, data: Proof, caller: Caller, sessions: Sessions, verifier: Verifier
    ) -> Response[Enrolment]:
        """Return a new secret. Logins do not need it until it is confirmed."""
        if not _has_password(verifier, caller):
            hint = "users of an OpenID provider set up their second factor there"
            raise IamError(f"{caller.name} has no password, and a second factor protects password logins", hint=hint)
        await sessions.check_password(caller.name, data.password)
        factor = await sessions.second_factors.begin(caller.name)
        return Response(Enrolment(secret=factor.secret, uri=totp.enrolment_uri(factor, caller.name)), headers=_SECRET)

    @post("/confirm", status_code=200, summary="Confirm a second factor", responses=_CHANGES, opt=IDENTIFIED)
    async def confirm_enrolment(self, data: FirstCode, caller: Caller, sessions: Sessions) -> Response[RecoveryCodes]:
        """Make password logins require a code. Existing sessions and API tokens stay valid."""
        codes = await sessions.second_factors.confirm(caller.name, data.code)
        return Response(RecoveryCodes(recovery_codes=codes), headers=_SECRET)

    @post("/disable", status_code=204, summary="Remove the caller's second factor", responses=_CHANGES, opt=IDENTIFIED)
    async def disable_second_factor(self, data: Proof, caller: Caller, sessions: Sessions) -> None:
        """Remove the second factor, given the password and a code."""
        await sessions.check_factors(caller.name, data.password, data.code)
        await sessions.second_factors.remove(caller.name, caller.name)


@delete(
    "/v1/users/{name:str}/second-factor",
    summary="Reset a user's second factor",
    responses=refusals(NOT_FOUND, CONFLICT, STORE),
    opt=needs("iam.change") | GRANTS_ACCESS,
    tags=["users"],
)
async def reset_second_factor(name: str, caller: Caller, sessions: Sessions) -> None:
    """Remove the second factor of another user, who has lost both the authenticator and the recovery codes."""
    if name == caller.name:
        raise Problem(FORBIDDEN, "removing your own second factor needs a code", hint="plasma iam totp disable")
    await sessions.second_factors.remove(caller.name, name)


def _has_password(verifier: Verifier, caller: Caller) -> bool:
    user = verifier.directory.users.get(caller.name)
    return user is not None and not (user.machine or user.without_password)
