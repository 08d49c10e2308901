"""Local authentication and authorisation from a mirror of the IAM records, without network calls.

A revocation takes effect as soon as the mirror has it. While the store is down, the mirror is trusted for
``max_stale_s``. Tokens cannot be renewed while the store or the identity service is down, so tokens that were valid at
the service's last heartbeat are accepted for the same period.
"""

import asyncio
import contextlib
import hashlib
import math
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping
from types import MappingProxyType
from typing import Final, Protocol

import msgspec

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.store_keys import UNREVIEWED_ACCESS
from plasmacloud.client import Client, ClientError, KeyValue, RequestRefused
from plasmacloud.control.silence import REVIEW_COMMAND
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.access_tokens import (
    Claims,
    TokenRefused,
    check_claims,
    check_confirmation,
    read_signed,
)
from plasmacloud.identity.decisions import CREATE_CREDENTIAL, Decision, decide
from plasmacloud.identity.directory import Directory, read_directory, read_served
from plasmacloud.identity.records import PublicKey, User

MAX_STALE_S: Final = 24 * 3600.0
RECENT_LOGIN_S: Final = 3600.0
SUSPENDED: Final = "all credentials are suspended until the access of the restored cluster has been reviewed"
_MOST_KNOWN: Final = 10_000
_PAUSE_S: Final = 1.0

log = get_logger("identity")


class Stale(PlasmaError):
    """The store has been unavailable for so long that the mirrored IAM data is no longer trusted."""


class Suspended(Stale):
    """The IAM data was restored from a backup, and is not trusted until root has reviewed it."""

    def __init__(self) -> None:
        super().__init__(SUSPENDED, hint=f"root on a machine of the cluster can run: {REVIEW_COMMAND}")


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """An authenticated caller.

    ``token_id`` identifies the token in logs. ``certified`` means that the token was issued for a certificate whose
    common name is the caller's name. ``by_api_token`` means that ``token_id`` is that of an API token.
    ``temporary`` marks an API token that expires, a certificate-bound token, or a login that is not recent.
    ``expires_s`` is when the token expires, or 0 if it never does. ``root`` marks a machine of the cluster, which
    has every permission because it can write to the store. ``session`` is the ID of the login, if it is known.
    """

    name: str
    token_id: str
    certified: bool = False
    by_api_token: bool = False
    temporary: bool = False
    expires_s: float = 0.0
    root: bool = False
    session: str = ""


class Copy(Protocol):
    """The part of `plasmacloud.client.Mirror` that a verifier needs."""

    @property
    def view(self) -> Mapping[str, KeyValue]:
        """The mirrored records by key."""

    @property
    def age_s(self) -> float:
        """The seconds since the last contact with the store."""


class Verifier:
    """Authenticates tokens and authorises actions for one process. ``now`` returns Unix time."""

    def __init__(self, copy: Copy, *, max_stale_s: float = MAX_STALE_S, now: Callable[[], float] = time.time) -> None:
        self._copy = copy
        self._max_stale_s = max_stale_s
        self._now = now
        self._view: Mapping[str, KeyValue] | None = None
        self._directory = read_directory({})
        self._known: OrderedDict[bytes, tuple[Claims, PublicKey]] = OrderedDict()  # verified tokens, by digest

    @property
    def directory(self) -> Directory:
        """The current IAM records."""
        view = self._copy.view
        if view is not self._view:
            # Every real change also writes `CHANGES`. Skip the rebuild when only the `SERVED` heartbeat is new.
            if self._view is None or view.get(records.CHANGES) != self._view.get(records.CHANGES):
                self._directory = read_directory({key: kv.value for key, kv in view.items()})
            served = view.get(records.SERVED)
            served_s = read_served(served.value if served is not None else None)
            self._directory = msgspec.structs.replace(self._directory, served_s=served_s)
            self._view = view
        return self._directory

    @property
    def revision(self) -> int:
        """The store revision of the last IAM change that this verifier has seen."""
        return _revision(self._copy.view)

    @property
    def stale_s(self) -> float:
        """An upper bound on the age of the mirrored records."""
        return self._copy.age_s

    @property
    def away_s(self) -> float:
        """The seconds since the identity service was last available to renew tokens."""
        return max(self._now() - self.directory.served_s, 0.0)

    def identify(
        self, token: str, certificate: bytes | None = None, *, grace_s: float = 0.0, certified_name: str = ""
    ) -> Caller:
        """Authenticate a token and return its caller. Raises `TokenRefused` and `Stale`.

        ``certificate`` is the connection's DER client certificate. It is empty if the client presented none, and None
        if this server does not request or cannot see client certificates. The access token of a login is accepted for
        ``grace_s`` after its expiry. A server that knows only the name in a verified certificate passes that as
        ``certified_name``, which suffices for that user's bound tokens.
        """
        self.check_fresh()
        if token.startswith(secret_tokens.API):
            return self._by_api_token(token)
        directory, now_s = self.directory, self._now()
        claims = self._read(token, directory)
        renewable_s = directory.served_s if self.away_s <= self._max_stale_s else now_s
        latest_s = max(now_s, directory.served_s)
        if grace_s and claims.cnf is None:
            renewable_s = min(renewable_s, now_s - grace_s)
        check_claims(claims, issuer=directory.issuer, now_s=now_s, renewable_s=renewable_s, latest_s=latest_s)
        if not certified_name or certified_name != claims.sub:
            check_confirmation(claims, certificate)
        user = _check_enabled(directory.users.get(claims.sub))
        if user.epoch != claims.epoch:
            raise TokenRefused("the token has been revoked")
        if self.has_ended(claims.sid):
            raise TokenRefused("the session has ended")
        certified = claims.cnf is not None
        # Both times come from the clocks of identity servers, so this server's own clock does not matter.
        old = claims.auth_time is not None and claims.iat - claims.auth_time > RECENT_LOGIN_S
        return Caller(
            name=claims.sub,
            token_id=claims.jti,
            certified=certified,
            temporary=certified or old,
            expires_s=claims.exp,
            session=claims.sid,
        )

    def has_ended(self, session: str) -> bool:
        """Return whether a login was logged out or revoked within the last day. An empty ID names no login."""
        return bool(session) and records.ENDED_SESSIONS + session in self._copy.view

    def decide(self, caller: Caller, action: str, project: str, name: str = "") -> Decision:
        """Decide whether the caller may perform an action on the named resource in a project."""
        return decide_for(self.directory, caller, action, project, name)

    def may_grant(self, caller: Caller) -> bool:
        """Return whether a caller may create credentials or permissions that outlive the caller's own credential."""
        return not caller.temporary or self.decide(caller, CREATE_CREDENTIAL, records.EVERYWHERE).allowed

    def check_fresh(self) -> None:
        """Raise `Stale` if the mirrored records are too old to authenticate anyone."""
        self.check_reviewed()
        if self.stale_s > self._max_stale_s:
            raise Stale("cannot authenticate callers: the IAM data has been unavailable for too long")

    def check_reviewed(self) -> None:
        """Raise `Suspended` after a restore. Whatever accepts a credential from the store must call this."""
        if UNREVIEWED_ACCESS in self._copy.view:
            raise Suspended

    def _by_api_token(self, text: str) -> Caller:
        token = secret_tokens.parse_token(text, secret_tokens.API)
        record = self.directory.api_tokens.get(token.id) if token is not None else None
        if token is None or record is None or not token.fits(record.digest):
            raise TokenRefused("the API token is invalid or has been revoked")
        if record.expires_s and record.expires_s <= self._now():
            raise TokenRefused("the API token has expired")
        _check_enabled(self.directory.users.get(record.user))
        return Caller(
            name=record.user,
            token_id=record.id,
            by_api_token=True,
            temporary=bool(record.expires_s),
            expires_s=record.expires_s,
        )

    def _read(self, token: str, directory: Directory) -> Claims:
        """Return a token's claims. The signature check is cached for as long as the signing key exists."""
        digest = hashlib.sha256(token.encode(errors="replace")).digest()
        known = self._known.get(digest)
        if known is None or directory.keys.get(known[1].kid) != known[1]:
            known = self._known[digest] = read_signed(token, directory.keys)
            if len(self._known) > _MOST_KNOWN:
                self._known.popitem(last=False)
        return known[0]


def decide_for(directory: Directory, caller: Caller, action: str, project: str, name: str = "") -> Decision:
    """Decide whether a caller may perform an action, according to these records."""
    if caller.root:
        return Decision(allowed=True, why=f"{caller.name} is a machine of this cluster")
    return decide(directory, caller.name, action, project, name)


def _revision(view: Mapping[str, KeyValue]) -> int:
    """Return the revision of the last IAM change."""
    change = view.get(records.CHANGES)
    return change.mod_revision if change is not None else 0


def _check_enabled(user: User | None) -> User:
    """Return the user, or raise `TokenRefused` if the user is disabled or deleted."""
    if user is None or user.disabled:
        raise TokenRefused("the user of this token is disabled" if user else "the user of this token has been deleted")
    return user


class _PendingMirror:
    """A mirror for services that can start without the store. It is infinitely stale until the first sync."""

    def __init__(self) -> None:
        self._copy: Copy | None = None
        self._nothing: Mapping[str, KeyValue] = MappingProxyType({})
        self.answered = asyncio.Event()
        """Set once the store has delivered the records, or has refused them."""

    @property
    def view(self) -> Mapping[str, KeyValue]:
        return self._nothing if self._copy is None else self._copy.view

    @property
    def age_s(self) -> float:
        return math.inf if self._copy is None else self._copy.age_s

    async def follow(self, client: Client) -> None:
        """Connect to the store, retrying as needed, and mirror the records until cancelled."""
        while True:
            try:
                async with client.mirror([records.PUBLIC]) as self._copy:
                    self.answered.set()
                    await asyncio.Event().wait()
            except ClientError as error:
                if isinstance(error, RequestRefused):
                    self.answered.set()
                log.warning("cannot authenticate callers yet: the store does not answer", problem=str(error))
                await asyncio.sleep(_PAUSE_S)


@contextlib.asynccontextmanager
async def open_verifier(client: Client, *, max_stale_s: float = MAX_STALE_S) -> AsyncIterator[Verifier]:
    """Yield a verifier that follows the store. Raises `ClientError` if the store is unavailable at the start."""
    async with client.mirror([records.PUBLIC]) as mirror:
        verifier = Verifier(mirror, max_stale_s=max_stale_s)
        if not verifier.directory.issuer:
            log.warning("IAM is not initialised, so all callers are rejected; run: plasma iam init")
        yield verifier


@contextlib.asynccontextmanager
async def open_verifier_at_once(
    client: Client, *, max_stale_s: float = MAX_STALE_S, wait_s: float = 0.0
) -> AsyncIterator[Verifier]:
    """Like `open_verifier`, but wait at most ``wait_s`` for the store.

    Until the store answers, `Verifier.identify` raises `Stale`, and `Verifier.check_reviewed` knows of no restore.
    """
    copy = _PendingMirror()
    following = asyncio.ensure_future(copy.follow(client))
    try:
        if wait_s:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(copy.answered.wait(), wait_s)
        yield Verifier(copy, max_stale_s=max_stale_s)
    finally:
        following.cancel()
        await asyncio.wait([following])
