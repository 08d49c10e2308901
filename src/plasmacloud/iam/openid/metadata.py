"""Parsing and validation of provider metadata (OpenID Connect Discovery 1.0, RFC 8414)."""

from typing import Final

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.common.http_api.http_client import Url, parse_url
from plasmacloud.iam.plans import IamError

_WELL_KNOWN: Final = "/.well-known/openid-configuration"


class ProviderFailed(IamError):
    """The provider is unreachable or sent an invalid response. No user was logged in."""


class Metadata(msgspec.Struct, frozen=True, kw_only=True):
    """The provider metadata that this service uses, under its standard field names."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    device_authorization_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: bool = False


def check_issuer(issuer: str) -> str:
    """Return the issuer if it is an https URL (http on loopback only) without query or fragment. Raises `IamError`."""
    try:
        url = parse_url(issuer, what="the issuer")
    except ConfigError as error:
        raise IamError(str(error), hint="the issuer is the base URL of /.well-known/openid-configuration") from None
    if "://" not in issuer or "?" in issuer or "#" in issuer:
        raise IamError(f"the issuer {issuer!r} must be a URL without a query or fragment")
    if not _is_safe(url, issuer_is_here=True):
        raise IamError(f"the issuer {issuer} does not use TLS", hint="use https; http is allowed on loopback only")
    return issuer


def metadata_url(issuer: str) -> Url:
    """Return the URL of an issuer's discovery document."""
    return parse_url(issuer.removesuffix("/") + _WELL_KNOWN)


def read_metadata(data: bytes, issuer: str) -> Metadata:
    """Parse a discovery document. Raises `ProviderFailed` unless it names this issuer and only safe endpoints."""
    try:
        found = msgspec.json.decode(data, type=Metadata)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ProviderFailed(f"{issuer} serves an invalid OpenID discovery document: {error}") from None
    if found.issuer != issuer:
        hint = "if this is the right provider, run `plasma iam provider set` with exactly that --issuer"
        raise ProviderFailed(f"{issuer} reports a different issuer: {found.issuer[:200]!r}", hint=hint)
    here = not parse_url(issuer).secure
    endpoints = (found.authorization_endpoint, found.token_endpoint, found.jwks_uri)
    for endpoint in (*endpoints, *filter(None, (found.userinfo_endpoint, found.device_authorization_endpoint))):
        try:
            safe = "://" in endpoint and _is_safe(parse_url(endpoint), issuer_is_here=here)
        except ConfigError:
            safe = False
        if not safe:
            raise ProviderFailed(f"{issuer} advertises an invalid or insecure endpoint: {endpoint[:200]!r}")
    return found


def _is_safe(url: Url, *, issuer_is_here: bool) -> bool:
    return url.secure or (issuer_is_here and is_loopback(url.host))
