"""The HTTP client for one OpenID provider: discovery, keys, and the exchange of a code for an ID token.

Every request has a timeout and a response size limit. Redirects are rejected, because requests carry the client secret
and must go only to known URLs.
"""

import ssl
import time
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, TypeVar
from urllib.parse import quote_plus, urlencode

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.common.http_api.http_client import Answer, Url, fetch, parse_url, trusting
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.iam.openid.cached import Cached
from plasmacloud.iam.openid.id_tokens import Expected, UnknownKey, read_id_token, read_keys
from plasmacloud.iam.openid.metadata import Metadata, ProviderFailed, metadata_url, read_metadata
from plasmacloud.iam.plans import LoginRefused
from plasmacloud.identity.records import Provider

REQUEST_S: Final = 4.0
MAX_ANSWER_BYTES: Final = 256 * 1024
DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"

Decoded = TypeVar("Decoded")


class AuthorizationPending(LoginRefused):
    """The user has not approved the device login yet; poll again (RFC 8628, section 3.5)."""


class SlowDown(AuthorizationPending):
    """The login is still pending, and the polling interval must grow by five seconds."""


class DeviceAuthorization(msgspec.Struct, frozen=True, kw_only=True):
    """An RFC 8628 device authorization. ``device_code`` is for the polling client, and ``user_code`` for the user."""

    device_code: str
    user_code: str
    verification_uri: str
    expires_in: int
    verification_uri_complete: str = ""
    interval: int = 5

    def __repr__(self) -> str:
        return "DeviceAuthorization()"


class _Tokens(msgspec.Struct, frozen=True, kw_only=True):
    id_token: str
    access_token: str = ""


class _Refusal(msgspec.Struct, frozen=True, kw_only=True):
    error: str
    error_description: str = ""


class ProviderClient:
    """A client for one version of a provider record."""

    def __init__(self, provider: Provider) -> None:
        """Raise `ProviderFailed` if the provider's CA certificates are invalid."""
        self.provider = provider
        self._tls = _make_tls(provider)
        self._metadata = Cached(self._load_metadata)
        self._keys = Cached(self._load_keys)

    async def metadata(self) -> Metadata:
        """Return the provider's discovery metadata. Raises `ProviderFailed`."""
        return await self._metadata.get()

    async def authorize_device(self, secret: str) -> DeviceAuthorization:
        """Begin the device flow. Raises `ProviderFailed` and `LoginRefused`."""
        metadata = await self.metadata()
        if not metadata.device_authorization_endpoint:
            raise ProviderFailed(
                f"{self.provider.name} does not support the device flow", hint="log in without --device"
            )
        fields = {"client_id": self.provider.client_id, "scope": self.provider.scope}  # many providers need both
        answer = await self._post(metadata, metadata.device_authorization_endpoint, secret, fields)
        fields_sent = self._decode(answer, dict[str, object])
        if "verification_url" in fields_sent:  # Google uses the name from a draft of the RFC.
            fields_sent.setdefault("verification_uri", fields_sent["verification_url"])
        try:
            return msgspec.convert(fields_sent, DeviceAuthorization)
        except msgspec.ValidationError as error:
            raise ProviderFailed(f"{self.provider.name} sent an invalid OpenID response: {error}") from None

    async def get_claims(self, secret: str, grant: Mapping[str, str], nonce: str | None) -> dict[str, Any]:
        """Redeem a grant and return the user's validated claims. Raises `ProviderFailed` and `LoginRefused`."""
        metadata = await self.metadata()
        answer = await self._post(metadata, metadata.token_endpoint, secret, grant)
        tokens = self._decode(answer, _Tokens)
        expected = Expected(issuer=self.provider.issuer, client_id=self.provider.client_id, nonce=nonce)
        try:
            claims = read_id_token(tokens.id_token, await self._keys.get(), expected, time.time())
        except UnknownKey:
            claims = read_id_token(tokens.id_token, await self._keys.get(refresh=True), expected, time.time())
        if metadata.userinfo_endpoint and tokens.access_token and not self._wanted() <= claims.keys():
            claims = await self._get_user_info(metadata, tokens.access_token, str(claims["sub"])) | claims
        return claims

    def _wanted(self) -> set[str]:
        groups = {self.provider.groups_claim} if self.provider.groups else set()
        return {self.provider.user_claim} | groups

    async def _get_user_info(self, metadata: Metadata, access_token: str, subject: str) -> dict[str, Any]:
        """Fetch the UserInfo claims, the only place where many providers give the user name (Core, section 5.4)."""
        headers = {"authorization": f"Bearer {access_token}"}
        answer = await self._ask("GET", parse_url(metadata.userinfo_endpoint), headers=headers)
        try:
            found = msgspec.json.decode(self._expect(answer), type=dict[str, Any])
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise ProviderFailed(f"{self.provider.name} sent an invalid UserInfo response") from None
        if found.get("sub") != subject:  # Core 5.3.2: the response must then be discarded
            raise ProviderFailed(f"{self.provider.name} sent UserInfo for a different subject")
        return found

    async def _load_metadata(self) -> Metadata:
        answer = await self._ask("GET", metadata_url(self.provider.issuer))
        return read_metadata(self._expect(answer), self.provider.issuer)

    async def _load_keys(self) -> list[dict[str, Any]]:
        answer = await self._ask("GET", parse_url((await self.metadata()).jwks_uri))
        with reported_as(ProviderFailed, f"{self.provider.name} publishes keys that cannot be read", ValueError):
            return read_keys(self._expect(answer))

    async def _post(self, metadata: Metadata, endpoint: str, secret: str, fields: Mapping[str, str]) -> Answer:
        """POST a form with client authentication (RFC 6749, section 2.3.1)."""
        client_id, body = self.provider.client_id, dict(fields)
        headers = {"content-type": "application/x-www-form-urlencoded"}
        if secret and "client_secret_basic" in metadata.token_endpoint_auth_methods_supported:
            pair = f"{quote_plus(client_id)}:{quote_plus(secret)}"
            headers["authorization"] = f"Basic {b64encode(pair.encode()).decode()}"
        else:
            body |= {"client_id": client_id} | ({"client_secret": secret} if secret else {})
        return await self._ask("POST", parse_url(endpoint), urlencode(body).encode(), headers)

    async def _ask(
        self, method: str, url: Url, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> Answer:
        try:
            return await fetch(
                method,
                url,
                body=body,
                headers=headers,
                timeout_s=REQUEST_S,
                external=True,
                tls=self._tls if url.secure else None,
                max_answer_bytes=MAX_ANSWER_BYTES,
            )
        except HttpFailed as failed:
            hint = f"{failed.hint} of `plasma iam provider set`" if failed.hint else None  # a missing CA
            raise ProviderFailed(f"request to provider {self.provider.name} failed: {failed}", hint=hint) from None

    def _expect(self, answer: Answer) -> bytes:
        """Return the body of a 200 response, or raise `ProviderFailed`."""
        name = self.provider.name
        if 300 <= answer.status < 400:
            place = answer.headers.get("location", "")[:200]
            raise ProviderFailed(
                f"the provider {name} answers with a redirect to {place!r}, which is not followed",
                hint="check that --issuer exactly matches the provider's issuer URL",
            )
        if answer.status != 200:
            raise ProviderFailed(f"the provider {name} answers with status {answer.status}")
        return answer.body

    def _decode(self, answer: Answer, kind: type[Decoded]) -> Decoded:
        name = self.provider.name
        if 400 <= answer.status < 500 and (refusal := decode_or_none(answer.body, _Refusal)) is not None:
            raise _explain(refusal, name)
        try:
            return msgspec.json.decode(self._expect(answer), type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise ProviderFailed(f"the provider {name} sent an invalid OpenID response: {error}") from None


def _explain(refusal: _Refusal, name: str) -> LoginRefused | ProviderFailed:
    """Convert an OAuth error response (RFC 6749, section 5.2; RFC 8628, section 3.5) to an exception."""
    more = f": {refusal.error_description[:200]!r}" if refusal.error_description else ""
    match refusal.error:
        case "authorization_pending":
            return AuthorizationPending(f"{name} is still waiting for the user")
        case "slow_down":
            return SlowDown(f"{name} is still waiting for the user; poll less often")
        case "access_denied":
            return LoginRefused(f"the login was refused at {name}{more}")
        case "expired_token" | "invalid_grant":
            return LoginRefused(
                f"the login has expired or is unknown at {name}{more}", hint="start again: plasma login"
            )
        case "invalid_client" | "unauthorized_client":
            hint = "compare --client-id and --client-secret-file of `plasma iam provider set` with the provider's"
            return ProviderFailed(f"{name} rejected the client credentials{more}", hint=hint)
    return ProviderFailed(f"{name} refuses the request: {refusal.error[:60]!r}{more}")


def _make_tls(provider: Provider) -> ssl.SSLContext:
    with reported_as(ProviderFailed, f"the CA of provider {provider.name} is not valid PEM", ssl.SSLError, ValueError):
        return trusting(provider.ca)
