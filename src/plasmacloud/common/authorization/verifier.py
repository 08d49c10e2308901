"""Every service finds out by itself who calls and what he may do: from a copy of the records, without a call.

A revocation counts as soon as the copy has it. When the store is away, the copy stays as it is and is believed for
``max_stale_s``. Nobody can renew a token then, or when the identity service is away; so those that were good when it
was last there stay good for the same time.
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
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.common.authorization import records, secret_tokens
from plasmacloud.common.authorization.access_tokens import (
    Claims,
    TokenRefused,
    check_claims,
    check_confirmation,
    read_signed,
)
from plasmacloud.common.authorization.decisions import Decision, decide
from plasmacloud.common.authorization.directory import Directory, read_directory, read_served
from plasmacloud.common.authorization.records import PublicKey, User

MAX_STALE_S: Final = 24 * 3600.0
_MOST_KNOWN: Final = 10_000
_PAUSE_S: Final = 1.0

log = get_logger("identity")


class Stale(PlasmaError):
    """The store has been away for too long to believe what was last heard of it."""


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """Who has proved himself, and by what: ``token_id`` stands in logs in place of the token.

    ``certified``: the token was made for his certificate, whose common name is his.
    """

    name: str
    token_id: str
    certified: bool = False


class Copy(Protocol):
    """What a verifier needs of `plasmacloud.client.Mirror`."""

    @property
    def view(self) -> Mapping[str, KeyValue]:
        """The records."""

    @property
    def age_s(self) -> float:
        """Since the store was last heard of."""


class Verifier:
    """Of one process. ``now``: seconds since 1970."""

    def __init__(self, copy: Copy, *, max_stale_s: float = MAX_STALE_S, now: Callable[[], float] = time.time) -> None:
        self._copy = copy
        self._max_stale_s = max_stale_s
        self._now = now
        self._view: Mapping[str, KeyValue] | None = None
        self._directory = read_directory({})
        self._known: OrderedDict[bytes, tuple[Claims, PublicKey]] = OrderedDict()  # signatures checked, by digest

    @property
    def directory(self) -> Directory:
        """As of now."""
        view = self._copy.view
        if view is not self._view:
            # Whatever changes them writes that it has; but every few seconds only `SERVED` is new.
            if self._view is None or _revision(view) != _revision(self._view):
                self._directory = read_directory({key: kv.value for key, kv in view.items()})
            served = view.get(records.SERVED)
            served_s = read_served(served.value if served is not None else None)
            self._directory = msgspec.structs.replace(self._directory, served_s=served_s)
            self._view = view
        return self._directory

    @property
    def stale_s(self) -> float:
        """How old the copy is at most."""
        return self._copy.age_s

    @property
    def away_s(self) -> float:
        """How long ago the identity service was last there to renew a token."""
        return max(self._now() - self.directory.served_s, 0.0)

    def identify(self, token: str, certificate: bytes | None = None) -> Caller:
        """Who has this token. Raises `TokenRefused` and `Stale`.

        ``certificate``: the client's, on the connection that brought it, in DER. Empty: it has shown none; None:
        nobody here asks for certificates, or sees them.
        """
        if self.stale_s > self._max_stale_s:
            raise Stale("nobody can be identified: the store of identities has been away for too long")
        if token.startswith(secret_tokens.API):
            return self._by_api_token(token)
        directory, now_s = self.directory, self._now()
        claims = self._read(token, directory)
        renewable_s = directory.served_s if self.away_s <= self._max_stale_s else now_s
        latest_s = max(now_s, directory.served_s)
        check_claims(claims, issuer=directory.issuer, now_s=now_s, renewable_s=renewable_s, latest_s=latest_s)
        check_confirmation(claims, certificate)
        user = _check_enabled(directory.users.get(claims.sub))
        if user.epoch != claims.epoch:
            raise TokenRefused("the token has been revoked")
        return Caller(name=claims.sub, token_id=claims.jti, certified=claims.cnf is not None)

    def decide(self, caller: Caller, action: str, project: str, name: str = "") -> Decision:
        """Whether he may, to what has this name there."""
        return decide(self.directory, caller.name, action, project, name)

    def _by_api_token(self, text: str) -> Caller:
        token = secret_tokens.parse_token(text, secret_tokens.API)
        record = self.directory.api_tokens.get(token.id) if token is not None else None
        if token is None or record is None or not token.fits(record.digest):
            raise TokenRefused("the API token is wrong, or has been revoked")
        if record.expires_s and record.expires_s <= self._now():
            raise TokenRefused("the API token has expired")
        _check_enabled(self.directory.users.get(record.user))
        return Caller(name=record.user, token_id=record.id)

    def _read(self, token: str, directory: Directory) -> Claims:
        """A signature is checked once, as long as its key is there."""
        digest = hashlib.sha256(token.encode(errors="replace")).digest()
        known = self._known.get(digest)
        if known is None or directory.keys.get(known[1].kid) != known[1]:
            known = self._known[digest] = read_signed(token, directory.keys)
            if len(self._known) > _MOST_KNOWN:
                self._known.popitem(last=False)
        return known[0]


def _revision(view: Mapping[str, KeyValue]) -> int:
    """Of the last change."""
    change = view.get(records.CHANGES)
    return change.mod_revision if change is not None else 0


def _check_enabled(user: User | None) -> User:
    """Raises `TokenRefused`."""
    if user is None or user.disabled:
        raise TokenRefused("the user of this token is disabled" if user else "the user of this token has been deleted")
    return user


class _CopyToCome:
    """For services that work without the store, too: until it has answered once, nobody can be identified."""

    def __init__(self) -> None:
        self._copy: Copy | None = None
        self._nothing: Mapping[str, KeyValue] = MappingProxyType({})

    @property
    def view(self) -> Mapping[str, KeyValue]:
        return self._nothing if self._copy is None else self._copy.view

    @property
    def age_s(self) -> float:
        return math.inf if self._copy is None else self._copy.age_s

    async def follow(self, client: Client) -> None:
        """For ever."""
        while True:
            try:
                async with client.mirror([records.PUBLIC]) as self._copy:
                    await asyncio.Event().wait()
            except ClientError as error:
                log.warning("nobody can be identified yet: the store does not answer", problem=str(error))
                await asyncio.sleep(_PAUSE_S)


@contextlib.asynccontextmanager
async def open_verifier(client: Client, *, max_stale_s: float = MAX_STALE_S) -> AsyncIterator[Verifier]:
    """With a copy that follows the store. Raises `ClientError` when there is no store to begin with."""
    async with client.mirror([records.PUBLIC]) as mirror:
        verifier = Verifier(mirror, max_stale_s=max_stale_s)
        if not verifier.directory.issuer:
            log.warning("there are no identities yet, so nobody is let in: plasma iam init")
        yield verifier


@contextlib.asynccontextmanager
async def open_verifier_at_once(client: Client, *, max_stale_s: float = MAX_STALE_S) -> AsyncIterator[Verifier]:
    """As `open_verifier`, but the store may come later: until then `Verifier.identify` raises `Stale`."""
    copy = _CopyToCome()
    following = asyncio.ensure_future(copy.follow(client))
    try:
        yield Verifier(copy, max_stale_s=max_stale_s)
    finally:
        following.cancel()
        await asyncio.wait([following])
