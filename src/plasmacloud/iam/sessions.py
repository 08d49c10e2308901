"""Logins: a password for a first pair of tokens, and each refresh token for the next pair.

A refresh token is good once. Who comes with an older one has a copy of it, or somebody else has: the login ends for
both. Only for a short while the one before is taken, too, because an answer may get lost.
"""

import secrets
import time
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.client import Client, RangeResult, Txn, get, put, value
from plasmacloud.common.audit.requests import describe
from plasmacloud.common.authorization import records, secret_tokens
from plasmacloud.common.authorization.access_tokens import AUDIENCE, LIFETIME_S, Claims, Confirmation, confirm
from plasmacloud.common.authorization.directory import Directory, read_directory
from plasmacloud.common.authorization.records import Password, Session, User
from plasmacloud.common.authorization.secret_tokens import SecretToken, make_token, parse_token
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.plans import IamError
from plasmacloud.iam.signing import Signer

SESSION_S: Final = 30 * 24 * 3600
LOST_ANSWER_S: Final = 30.0


class LoginRefused(IamError):
    """Wrong name, password or token; it does not say which."""


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """As OAuth 2 names them (RFC 6749). ``refresh_expires_in``: until the login is over, renewed or not."""

    user: str
    access_token: str
    refresh_token: str
    refresh_expires_in: int
    expires_in: int = LIFETIME_S
    token_type: str = "Bearer"

    def __repr__(self) -> str:
        return "Tokens()"


class BoundToken(msgspec.Struct, frozen=True, kw_only=True):
    """For a service account: there is no refresh token, because its certificate brings the next one."""

    user: str
    access_token: str
    expires_in: int = LIFETIME_S
    token_type: str = "Bearer"

    def __repr__(self) -> str:
        return "BoundToken()"


def rotated(session: Session, token: SecretToken, successor: SecretToken, now_s: float) -> Session | None:
    """The session after this token was shown; None: it is an old one, and the session ends."""
    if token.fits(session.digest):
        previous = session.digest
    elif session.previous and token.fits(session.previous) and now_s < session.rotated_s + LOST_ANSWER_S:
        previous = session.previous
    else:
        return None
    return msgspec.structs.replace(session, digest=successor.digest, previous=previous, rotated_s=now_s)


class Sessions:
    """Of one server, which remembers none of them. ``now``: seconds since 1970."""

    def __init__(self, client: Client, passwords: Passwords, now: Callable[[], float] = time.time) -> None:
        self._client = client
        self._passwords = passwords
        self._signer = Signer(client)
        self._now = now

    async def check_password(self, name: str, password: str) -> tuple[Directory, User]:
        """Whose it is, and what was there then. Raises `LoginRefused`, `TooMany` and `ClientError`."""
        found = await self._read(name, records.PASSWORDS + name)
        directory, secret = read_directory(found), found.get(records.PASSWORDS + name)
        hashed = msgspec.json.decode(secret, type=Password).hashed if secret else ""
        right = await self._passwords.is_right(password, hashed)
        user = directory.users.get(name)
        if not right or user is None or user.disabled or user.machine:
            # A name that is nobody's may be a password in the wrong field.
            describe("" if user is None else name, "show a password")
            raise LoginRefused("the name or the password is wrong")
        return directory, user

    async def log_in(self, name: str, password: str) -> Tokens:
        """The first pair. Raises as `check_password`."""
        directory, user = await self.check_password(name, password)
        return await self._begin(directory, user, SESSION_S)

    async def begin(self, name: str, lasts_s: float) -> Tokens:
        """The first pair for a user who has proved himself in another way. Raises `LoginRefused` and `ClientError`."""
        describe(name, "log in")
        directory = read_directory(await self._read(name))
        user = directory.users.get(name)
        if user is None or user.disabled:
            raise LoginRefused(f"{name} is disabled" if user else f"there is no user {name!r}")
        if user.machine:
            hint = "with its certificate it gets tokens: plasma token workload"
            raise LoginRefused(f"{name} is a service account, which does not log in", hint=hint)
        return await self._begin(directory, user, lasts_s)

    async def make_bound_token(self, name: str, certificate: bytes) -> BoundToken:
        """For a service account that has shown this certificate (DER). Raises `LoginRefused` and `ClientError`."""
        directory = read_directory(await self._read(name))
        user = directory.users.get(name)
        if user is None or not user.machine or user.disabled:
            describe(name, "get a token by certificate")  # each that it gets would fill the log
        if user is None or not user.machine:
            hint = "an administrator makes one: plasma iam user add NAME --machine"
            raise LoginRefused(f"the certificate is that of {name!r}, and there is no such service account", hint=hint)
        if user.disabled:
            raise LoginRefused(f"{name} is disabled")
        return BoundToken(user=name, access_token=await self._sign(directory, user, confirm(certificate)))

    async def _begin(self, directory: Directory, user: User, lasts_s: float) -> Tokens:
        describe(user.name, "log in")
        token, now_s = make_token(secret_tokens.REFRESH), self._now()
        session = Session(
            user=user.name, epoch=user.epoch, digest=token.digest, rotated_s=now_s, ends_s=now_s + lasts_s
        )
        lease = await self._client.lease_grant(max(int(lasts_s), 1))
        await self._client.put(records.SESSIONS + token.id, msgspec.json.encode(session), lease=lease.id)
        return await self._tokens(directory, user, token, session)

    async def refresh(self, text: str) -> Tokens:
        """The next pair. Raises `LoginRefused` and `ClientError`."""
        token = parse_token(text, secret_tokens.REFRESH)
        if token is None:
            raise LoginRefused("this is not a refresh token")
        key = records.SESSIONS + token.id
        stored = (await self._client.get(key)).kvs
        if not stored:
            raise LoginRefused("the login is over", hint="plasma login NAME")
        session = msgspec.json.decode(stored[0].value, type=Session)
        directory = read_directory(await self._read(session.user))
        user = directory.users.get(session.user)
        if user is None or user.disabled or user.epoch != session.epoch:
            raise LoginRefused("the login is over", hint="plasma login NAME")
        successor = make_token(secret_tokens.REFRESH, token.id)
        after = rotated(session, token, successor, self._now())
        if after is None:
            await self._client.delete(key)
            raise LoginRefused("this refresh token was used before: the login is over", hint="plasma login NAME")
        txn = Txn().when(value(key) == stored[0].value).then(put(key, msgspec.json.encode(after), ignore_lease=True))
        if not (await self._client.txn(txn)).succeeded:
            raise LoginRefused("this refresh token is being used by somebody else", hint="try again")
        return await self._tokens(directory, user, successor, after)

    async def log_out(self, text: str) -> None:
        """The login is over, if there is one. Raises `ClientError`."""
        token = parse_token(text, secret_tokens.REFRESH)
        if token is not None:
            await self._client.delete(records.SESSIONS + token.id)

    async def _read(self, user: str, *secrets: str) -> dict[str, bytes]:
        """What a token of this user is made from, and private records, all of one revision."""
        wanted = [get(records.REALM), get(records.KEYS, prefix=True), get(records.USERS + user), *map(get, secrets)]
        done = await self._client.txn(Txn().then(*wanted))
        results = [result for result in done.responses if isinstance(result, RangeResult)]
        return {kv.key.decode(): kv.value for result in results for kv in result.kvs}

    async def _tokens(self, directory: Directory, user: User, refresh: SecretToken, session: Session) -> Tokens:
        return Tokens(
            user=user.name,
            access_token=await self._sign(directory, user),
            refresh_token=str(refresh),
            refresh_expires_in=max(int((session.ends_s or self._now() + SESSION_S) - self._now()), 0),
        )

    async def _sign(self, directory: Directory, user: User, bound_to: Confirmation | None = None) -> str:
        now_s = int(self._now())
        claims = Claims(
            iss=directory.issuer,
            sub=user.name,
            aud=AUDIENCE,
            iat=now_s,
            nbf=now_s,
            exp=now_s + LIFETIME_S,
            jti=secrets.token_hex(8),
            epoch=user.epoch,
            cnf=bound_to,
        )
        return await self._signer.sign(claims, directory.keys)
