"""Login sessions with rotating refresh tokens.

A login yields an access token and a refresh token, and each refresh token can be exchanged once for the next pair.
Reuse of an older refresh token means that it was copied, so the session ends for both holders. The previous token is
accepted for a short time, because a response may have been lost.

A session's ID is no secret, because every access token names it. Only a token that the session has issued can end it.
"""

import secrets
import time
from collections.abc import Callable
from typing import Final

import msgspec

from plasmacloud.base.store_keys import UNREVIEWED_ACCESS
from plasmacloud.client import Client, KeyValue, RangeResult, Txn, get, missing, put, value
from plasmacloud.common.audit.requests import describe
from plasmacloud.iam.passwords import Passwords
from plasmacloud.iam.plans import LoginRefused
from plasmacloud.iam.second_factors import GUARDED, CodeRequired, SecondFactors
from plasmacloud.iam.sign_in_links import redeem
from plasmacloud.iam.signing import Signer
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.access_tokens import AUDIENCE, LIFETIME_S, Claims, Confirmation, confirm
from plasmacloud.identity.directory import Directory, read_directory
from plasmacloud.identity.records import Password, Session, User
from plasmacloud.identity.secret_tokens import SecretToken, make_token, parse_token
from plasmacloud.identity.verifier import MAX_STALE_S, SUSPENDED, Suspended

__all__ = ["LOST_ANSWER_S", "SESSION_S", "BoundToken", "LoginRefused", "Sessions", "Tokens", "rotated"]

SESSION_S: Final = 30 * 24 * 3600
LOST_ANSWER_S: Final = 30.0


class Tokens(msgspec.Struct, frozen=True, kw_only=True):
    """An OAuth 2 token response (RFC 6749). ``refresh_expires_in`` runs to the session's end, regardless of renewal."""

    user: str
    access_token: str
    refresh_token: str
    refresh_expires_in: int
    expires_in: int = LIFETIME_S
    token_type: str = "Bearer"

    def __repr__(self) -> str:
        return "Tokens()"


class BoundToken(msgspec.Struct, frozen=True, kw_only=True):
    """A service account's certificate-bound token. It has no refresh token: the certificate obtains the next one."""

    user: str
    access_token: str
    expires_in: int = LIFETIME_S
    token_type: str = "Bearer"

    def __repr__(self) -> str:
        return "BoundToken()"


def rotated(session: Session, token: SecretToken, successor: SecretToken, now_s: float) -> Session | None:
    """Return the session after a refresh with ``token``, or None if the token is stale and the session must end."""
    if token.fits(session.digest):
        previous = session.digest
    elif session.previous and token.fits(session.previous) and now_s < session.rotated_s + LOST_ANSWER_S:
        previous = session.previous
    else:
        return None
    return msgspec.structs.replace(session, digest=successor.digest, previous=previous, rotated_s=now_s)


class Sessions:
    """Issues and refreshes sessions, whose state is entirely in the store. ``now`` returns Unix time."""

    def __init__(self, client: Client, passwords: Passwords, now: Callable[[], float] = time.time) -> None:
        self._client = client
        self._passwords = passwords
        self._signer = Signer(client)
        self._now = now
        self.second_factors = SecondFactors(client, now)

    async def check_password(self, name: str, password: str) -> tuple[Directory, User]:
        """Check a password, and return the records read and the user.

        Raises `LoginRefused`, `TooManyLogins`, `ClientError`.
        """
        found = await self._read(name, records.PASSWORDS + name)
        directory, secret = read_directory(found), found.get(records.PASSWORDS + name)
        hashed = msgspec.json.decode(secret, type=Password).hashed.removeprefix(GUARDED) if secret else ""
        right = await self._passwords.is_right(password, hashed)
        user = directory.users.get(name)
        if not right or user is None or user.disabled or user.machine:
            # Do not log an unknown name: it may be a password typed into the wrong field.
            describe("" if user is None else name, "show a password")
            raise LoginRefused("wrong user name or password")
        return directory, user

    async def check_factors(self, name: str, password: str, code: str) -> tuple[Directory, User]:
        """Like `check_password`, but also consume a code if the user has a second factor."""
        directory, user = await self.check_password(name, password)
        try:
            await self.second_factors.check(name, code)
        except LoginRefused as refused:
            describe(name, "show a password without a code" if isinstance(refused, CodeRequired) else "show a code")
            raise
        return directory, user

    async def log_in(self, name: str, password: str, code: str = "") -> Tokens:
        """Log in with a password and return the first tokens. Raises the errors of `check_password`."""
        directory, user = await self.check_factors(name, password, code)
        return await self._begin(directory, user, SESSION_S)

    async def log_in_by_link(self, secret: str) -> Tokens:
        """Log in with the secret of a sign-in link. Raises `LoginRefused` and `ClientError`."""
        return await self.begin(await redeem(self._client, secret, self._now()), SESSION_S)

    async def begin(self, name: str, lasts_s: float) -> Tokens:
        """Start a session for a user who has authenticated in another way. Raises `LoginRefused` and `ClientError`."""
        describe(name, "log in")
        directory = read_directory(await self._read(name))
        user = directory.users.get(name)
        if user is None or user.disabled:
            raise LoginRefused(f"{name} is disabled" if user else f"user {name!r} does not exist")
        if user.machine:
            hint = "get a token for its certificate with: plasma token workload"
            raise LoginRefused(f"{name} is a service account and cannot log in", hint=hint)
        return await self._begin(directory, user, lasts_s)

    async def make_bound_token(self, name: str, certificate: bytes) -> BoundToken:
        """Issue a token bound to a service account's DER certificate. Raises `LoginRefused` and `ClientError`."""
        directory = read_directory(await self._read(name))
        user = directory.users.get(name)
        if user is None or not user.machine or user.disabled:
            describe(name, "get a token by certificate")  # audit refusals only; successes would flood the log
        if user is None or not user.machine:
            hint = "an administrator can create it: plasma iam user create NAME --machine"
            raise LoginRefused(f"the certificate is for {name!r}, but there is no such service account", hint=hint)
        if user.disabled:
            raise LoginRefused(f"{name} is disabled")
        return BoundToken(user=name, access_token=await self._sign(directory, user, confirm(certificate)))

    async def _begin(self, directory: Directory, user: User, lasts_s: float) -> Tokens:
        describe(user.name, "log in")
        token, now_s = make_token(secret_tokens.REFRESH), self._now()
        session = Session(
            user=user.name,
            epoch=user.epoch,
            digest=token.digest,
            rotated_s=now_s,
            ends_s=now_s + lasts_s,
            began_s=now_s,
            family=token.family,
        )
        lease = await self._client.lease_grant(max(int(lasts_s), 1))
        await self._client.put(records.SESSIONS + token.id, msgspec.json.encode(session), lease=lease.id)
        return await self._tokens(directory, user, token, session)

    async def refresh(self, text: str) -> Tokens:
        """Exchange a refresh token for the next pair of tokens. Raises `LoginRefused` and `ClientError`."""
        token = parse_token(text, secret_tokens.REFRESH)
        if token is None:
            raise LoginRefused("the refresh token is malformed")
        stored = await self._session_of(token)
        if stored is None:
            raise LoginRefused("the session has ended", hint="plasma login NAME")
        key, session = stored.key, msgspec.json.decode(stored.value, type=Session)
        directory = read_directory(await self._read(session.user))
        user = directory.users.get(session.user)
        if user is None or user.disabled or user.epoch != session.epoch:
            raise LoginRefused("the session has ended", hint="plasma login NAME")
        successor = token.successor()
        after = rotated(session, token, successor, self._now())
        if after is None:
            await self._end(token.id)
            raise LoginRefused("refresh token was already used; the session has ended", hint="plasma login NAME")
        txn = Txn().when(value(key) == stored.value).then(put(key, msgspec.json.encode(after), ignore_lease=True))
        if not (await self._client.txn(txn)).succeeded:
            raise LoginRefused("this refresh token is being used concurrently", hint="try again")
        return await self._tokens(directory, user, successor, after)

    async def log_out(self, text: str) -> None:
        """End the session of a refresh token, if it exists. Raises `ClientError`."""
        token = parse_token(text, secret_tokens.REFRESH)
        if token is not None and await self._session_of(token) is not None:
            await self._end(token.id)

    async def is_active(self, session_id: str) -> bool:
        """Return whether a session has neither expired nor been ended. Raises `ClientError`."""
        return (await self._client.get(records.SESSIONS + session_id)).first is not None

    async def _session_of(self, token: SecretToken) -> KeyValue | None:
        """Read the record of the session that issued a token, whether the token is current or has been used."""
        stored = (await self._client.get(records.SESSIONS + token.id)).first
        family = "" if stored is None else msgspec.json.decode(stored.value, type=Session).family
        # Without a family, a used token looks like an invented one, and it is safer to end the session for both.
        return stored if not family or secrets.compare_digest(family, token.family) else None

    async def _end(self, session_id: str) -> None:
        """Delete a session, and revoke its access tokens for as long as an outage could extend their validity."""
        try:
            lease = await self._client.lease_grant(int(MAX_STALE_S) + 2 * LIFETIME_S)
            await self._client.put(records.ENDED_SESSIONS + session_id, b"", lease=lease.id)
        finally:  # A full store still accepts the deletion.
            await self._client.delete(records.SESSIONS + session_id)

    async def _read(self, user: str, *secrets: str) -> dict[str, bytes]:
        """Read the records needed to issue a user's token, plus the keys in ``secrets``, at one revision."""
        wanted = [get(records.REALM), get(records.KEYS, prefix=True), get(records.USERS + user), *map(get, secrets)]
        done = await self._client.txn(Txn().when(missing(UNREVIEWED_ACCESS)).then(*wanted))
        if not done.succeeded:
            raise LoginRefused(SUSPENDED, hint=Suspended().hint)
        results = [result for result in done.responses if isinstance(result, RangeResult)]
        return {kv.key.decode(): kv.value for result in results for kv in result.kvs}

    async def _tokens(self, directory: Directory, user: User, refresh: SecretToken, session: Session) -> Tokens:
        return Tokens(
            user=user.name,
            access_token=await self._sign(directory, user, auth_time=int(session.began_s), sid=refresh.id),
            refresh_token=str(refresh),
            refresh_expires_in=max(int((session.ends_s or self._now() + SESSION_S) - self._now()), 0),
        )

    async def _sign(
        self,
        directory: Directory,
        user: User,
        bound_to: Confirmation | None = None,
        auth_time: int | None = None,
        sid: str = "",
    ) -> str:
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
            auth_time=auth_time,
            sid=sid,
        )
        return await self._signer.sign(claims, directory.keys)
