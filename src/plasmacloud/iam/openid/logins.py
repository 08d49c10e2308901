"""The server side of OpenID logins, from the authorization URL to this service's own tokens.

The client (the CLI or the console) generates and keeps `state`, `nonce` and the PKCE verifier, so servers keep no state
between requests.
"""

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Final
from urllib.parse import urlencode

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, RangeResult, Txn, get
from plasmacloud.common.audit.requests import describe
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.openid.provider_client import DEVICE_GRANT, DeviceAuthorization, ProviderClient
from plasmacloud.iam.openid.users import plan_login, read_external_user
from plasmacloud.iam.passwords import TooManyLogins
from plasmacloud.iam.plans import IamError, NotFound
from plasmacloud.iam.sessions import Sessions, Tokens
from plasmacloud.identity import records
from plasmacloud.identity.records import Provider, ProviderSecret

CONSOLE_CALLBACK: Final = "/session/callback"
_MOST_UNDER_WAY: Final = 50


class AuthorizationRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The client-generated parameters of one login (RFC 7636; OpenID Connect Core, section 3.1.2.1)."""

    redirect_uri: str
    state: str
    nonce: str
    code_challenge: str


class AuthorizationCode(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The authorization code sent to ``redirect_uri``, with the nonce and PKCE verifier needed to redeem it."""

    code: str
    redirect_uri: str
    nonce: str
    code_verifier: str

    def __repr__(self) -> str:
        return "AuthorizationCode()"


class AuthorizationPage(msgspec.Struct, frozen=True, kw_only=True):
    """The URL to open in a browser, and the ``issuer`` expected to respond.

    With ``issuer_in_response``, the redirect must name that issuer (RFC 9207).
    """

    url: str
    issuer: str
    issuer_in_response: bool


def _check_redirect(uri: str) -> None:
    """Raise `IamError` unless the redirect URI is a loopback address (RFC 8252, section 7.3) or a console's.

    The provider compares the URI with those that are registered for the client.
    """
    try:
        url = parse_url(uri)
        good = uri.endswith(CONSOLE_CALLBACK) or (uri.startswith("http://") and is_loopback(url.host))
    except ConfigError:
        good = False
    if not good:
        raise IamError(
            "redirect_uri must be a loopback address or end with " + CONSOLE_CALLBACK,
            hint="use http://127.0.0.1:PORT/…",
        )


class ProviderLogins:
    """The OpenID login flows of one identity server."""

    def __init__(self, client: Client, sessions: Sessions) -> None:
        self._client = client
        self._sessions = sessions
        self._clients: dict[str, ProviderClient] = {}
        self._under_way = 0

    async def authorize(self, name: str, request: AuthorizationRequest) -> AuthorizationPage:
        """Return the provider's authorization URL for a login. Raises `IamError` and `ClientError`."""
        _check_redirect(request.redirect_uri)
        with self._counted():
            provider, _ = await self._find(name)
            metadata = await provider.metadata()
        query = {
            "response_type": "code",
            "client_id": provider.provider.client_id,
            "scope": provider.provider.scope,
            "code_challenge_method": "S256",
            **msgspec.to_builtins(request),
        }
        page = metadata.authorization_endpoint
        return AuthorizationPage(
            url=f"{page}{'&' if '?' in page else '?'}{urlencode(query)}",
            issuer=metadata.issuer,
            issuer_in_response=metadata.authorization_response_iss_parameter_supported,
        )

    async def exchange_code(self, name: str, answer: AuthorizationCode) -> Tokens:
        """Exchange an authorization code for this service's tokens. Raises `IamError` and `ClientError`."""
        grant = {
            "grant_type": "authorization_code",
            "code": answer.code,
            "redirect_uri": answer.redirect_uri,
            "code_verifier": answer.code_verifier,
        }
        return await self._finish(name, grant, answer.nonce)

    async def authorize_device(self, name: str) -> DeviceAuthorization:
        """Start a device login, for a machine without a browser. Raises `IamError` and `ClientError`."""
        with self._counted():
            provider, secret = await self._find(name)
            return await provider.authorize_device(secret)

    async def exchange_device_code(self, name: str, device_code: str) -> Tokens:
        """Exchange a device code for tokens.

        Raises `AuthorizationPending` until the user approves, and otherwise `IamError` and `ClientError`.
        """
        return await self._finish(name, {"grant_type": DEVICE_GRANT, "device_code": device_code}, None)

    async def _finish(self, name: str, grant: Mapping[str, str], nonce: str | None) -> Tokens:
        with self._counted():
            client, secret = await self._find(name)
            claims = await client.get_claims(secret, grant, nonce)
        provider, now_s = client.provider, time.time()
        external = read_external_user(claims, provider)
        describe(external.name, f"log in at {name}")
        user, plan = plan_login(await read_now(self._client), provider, external, now_s)
        if plan:
            what = f"log in {user}, with the claims from {name}"
            await change(
                self._client, f"provider {name}", what, lambda now: plan_login(now, provider, external, now_s)[1]
            )
        return await self._sessions.begin(user, provider.login_s)

    async def _find(self, name: str) -> tuple[ProviderClient, str]:
        """Return a provider's client and secret. The client and its caches are replaced when the record changes."""
        wanted = get(records.PROVIDERS + name), get(records.PROVIDER_SECRETS + name)
        done = await self._client.txn(Txn().then(*wanted))
        found, secret = ([kv.value for kv in each.kvs] for each in done.responses if isinstance(each, RangeResult))
        if not found:
            self._clients.pop(name, None)
            raise NotFound(f"provider {name} does not exist", hint="administrators can run: plasma iam provider list")
        provider = msgspec.json.decode(found[0], type=Provider)
        known = self._clients.get(name)
        if known is None or known.provider != provider:
            known = self._clients[name] = ProviderClient(provider)
        return known, msgspec.json.decode(secret[0], type=ProviderSecret).secret if secret else ""

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        """Limit concurrent logins, since anyone can start one and a hung provider must not exhaust the server."""
        if self._under_way >= _MOST_UNDER_WAY:
            raise TooManyLogins("too many concurrent logins", hint="try again in a few seconds")
        self._under_way += 1
        try:
            yield
        finally:
            self._under_way -= 1
