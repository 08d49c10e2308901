"""Requests to one provider: what it is, its keys, and a code for an ID token.

Each has a deadline and takes a bounded answer. Redirects are refused: whoever sends the client's secret along with a
request has to know where it goes.
"""

import ssl
import time
from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Final, TypeVar
from urllib.parse import quote_plus, urlencode

import msgspec

from plasmacloud.common.authorization.records import Provider
from plasmacloud.common.http_api.http_client import Answer, HttpFailed, Url, fetch, parse_url
from plasmacloud.iam.openid.cached import Cached
from plasmacloud.iam.openid.id_tokens import Expected, UnknownKey, read_id_token, read_keys
from plasmacloud.iam.openid.metadata import Metadata, ProviderFailed, metadata_url, read_metadata
from plasmacloud.iam.sessions import LoginRefused

REQUEST_S: Final = 4.0
MAX_ANSWER_BYTES: Final = 256 * 1024
DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"

Decoded = TypeVar("Decoded", bound=msgspec.Struct)


class AuthorizationPending(LoginRefused):
    """The user has not said yes yet: ask again (RFC 8628, 3.5)."""


class SlowDown(AuthorizationPending):
    """The same, and from now on with five seconds more in between."""


class DeviceAuthorization(msgspec.Struct, frozen=True, kw_only=True):
    """As RFC 8628 names them. ``device_code`` is for the command that waits, ``user_code`` for the user."""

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
    """Of one record, as it is now."""

    def __init__(self, provider: Provider) -> None:
        """Raises `ProviderFailed` when its authorities cannot be used."""
        self.provider = provider
        self._tls = _make_tls(provider)
        self._metadata = Cached(self._load_metadata)
        self._keys = Cached(self._load_keys)

    async def metadata(self) -> Metadata:
        """What it says about itself. Raises `ProviderFailed`."""
        return await self._metadata.get()

    async def authorize_device(self, secret: str) -> DeviceAuthorization:
        """Begin the device flow. Raises `ProviderFailed` and `LoginRefused`."""
        metadata = await self.metadata()
        if not metadata.device_authorization_endpoint:
            raise ProviderFailed(f"{self.provider.name} has no device flow", hint="log in without --device")
        fields = {"client_id": self.provider.client_id, "scope": self.provider.scope}  # many want both, whoever asks
        answer = await self._post(metadata, metadata.device_authorization_endpoint, secret, fields)
        return self._decode(answer, DeviceAuthorization)

    async def get_claims(self, secret: str, grant: Mapping[str, str], nonce: str | None) -> dict[str, Any]:
        """What it says about the user, after all checks. Raises `ProviderFailed` and `LoginRefused`."""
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
        """Many providers say only there what a user is called (OpenID Connect Core, 5.4)."""
        headers = {"authorization": f"Bearer {access_token}"}
        answer = await self._ask("GET", parse_url(metadata.userinfo_endpoint), headers=headers)
        try:
            found = msgspec.json.decode(self._expect(answer), type=dict[str, Any])
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise ProviderFailed(f"{self.provider.name} says about its user what cannot be read") from None
        if found.get("sub") != subject:  # 5.3.2: then none of it counts
            raise ProviderFailed(f"{self.provider.name} was asked about a user and has described another one")
        return found

    async def _load_metadata(self) -> Metadata:
        answer = await self._ask("GET", metadata_url(self.provider.issuer))
        return read_metadata(self._expect(answer), self.provider.issuer)

    async def _load_keys(self) -> list[dict[str, Any]]:
        answer = await self._ask("GET", parse_url((await self.metadata()).jwks_uri))
        try:
            return read_keys(self._expect(answer))
        except ValueError as error:
            raise ProviderFailed(f"{self.provider.name} publishes keys that cannot be read: {error}") from None

    async def _post(self, metadata: Metadata, endpoint: str, secret: str, fields: Mapping[str, str]) -> Answer:
        """As the client that the provider knows (RFC 6749, 2.3.1)."""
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
                tls=self._tls if url.secure else None,
                max_answer_bytes=MAX_ANSWER_BYTES,
            )
        except HttpFailed as failed:
            hint = f"{failed.hint} of `plasma iam provider put`" if failed.hint else None  # an authority is missing
            raise ProviderFailed(f"the provider {self.provider.name} fails: {failed}", hint=hint) from None

    def _expect(self, answer: Answer) -> bytes:
        """The body of a good answer."""
        name = self.provider.name
        if 300 <= answer.status < 400:
            place = answer.headers.get("location", "")[:200]
            raise ProviderFailed(
                f"the provider {name} answers with a redirect to {place!r}, which is not followed",
                hint="is the issuer written exactly as the provider writes it?",
            )
        if answer.status != 200:
            raise ProviderFailed(f"the provider {name} answers with status {answer.status}")
        return answer.body

    def _decode(self, answer: Answer, kind: type[Decoded]) -> Decoded:
        name = self.provider.name
        if 400 <= answer.status < 500:
            try:
                raise _explain(msgspec.json.decode(answer.body, type=_Refusal), name)
            except (msgspec.MsgspecError, UnicodeDecodeError):
                pass  # the status has to say it all
        try:
            return msgspec.json.decode(self._expect(answer), type=kind)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise ProviderFailed(f"the provider {name} does not answer as OpenID providers do: {error}") from None


def _explain(refusal: _Refusal, name: str) -> LoginRefused | ProviderFailed:
    """RFC 6749, 5.2, and RFC 8628, 3.5."""
    more = f": {refusal.error_description[:200]!r}" if refusal.error_description else ""
    match refusal.error:
        case "authorization_pending":
            return AuthorizationPending(f"{name} still waits for the user")
        case "slow_down":
            return SlowDown(f"{name} still waits for the user, and wants to be asked less often")
        case "access_denied":
            return LoginRefused(f"the login was refused at {name}{more}")
        case "expired_token" | "invalid_grant":
            return LoginRefused(f"{name} does not know this login any more{more}", hint="begin again: plasma login")
        case "invalid_client" | "unauthorized_client":
            hint = "compare --client-id and --client-secret-file of `plasma iam provider put` with the provider's"
            return ProviderFailed(f"{name} does not let this service ask{more}", hint=hint)
    return ProviderFailed(f"{name} refuses the request: {refusal.error[:60]!r}{more}")


def _make_tls(provider: Provider) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cadata=provider.ca or None)
    except (ssl.SSLError, ValueError) as error:
        raise ProviderFailed(f"the authorities of {provider.name} are no PEM certificates: {error}") from None
