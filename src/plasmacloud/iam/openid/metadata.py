"""What a provider says about itself (OpenID Connect Discovery 1.0, RFC 8414), and which of it can be used."""

from typing import Final

import msgspec

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
from plasmacloud.common.http_api.http_client import Url, parse_url
from plasmacloud.iam.plans import IamError

_WELL_KNOWN: Final = "/.well-known/openid-configuration"


class ProviderFailed(IamError):
    """The provider does not answer, or not as it should. Nobody has been logged in."""


class Metadata(msgspec.Struct, frozen=True, kw_only=True):
    """The part that matters here, under its standard names."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    device_authorization_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)
    authorization_response_iss_parameter_supported: bool = False


def check_issuer(issuer: str) -> str:
    """An https URL without query and fragment; plain http on this machine only. Raises `IamError`."""
    try:
        url = parse_url(issuer, what="the issuer")
    except ConfigError as error:
        raise IamError(str(error), hint="it is the URL in front of /.well-known/openid-configuration") from None
    if "://" not in issuer or "?" in issuer or "#" in issuer:
        raise IamError(f"the issuer {issuer!r} is not a URL without query and fragment")
    if not _is_safe(url, issuer_is_here=True):
        raise IamError(f"the issuer {issuer} is reached without TLS", hint="https://…; http on 127.0.0.1 only")
    return issuer


def metadata_url(issuer: str) -> Url:
    """Where it is described."""
    return parse_url(issuer.removesuffix("/") + _WELL_KNOWN)


def read_metadata(data: bytes, issuer: str) -> Metadata:
    """Raises `ProviderFailed` unless it describes this issuer, with addresses that are safe to use."""
    try:
        found = msgspec.json.decode(data, type=Metadata)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ProviderFailed(f"{issuer} does not describe itself as OpenID providers do: {error}") from None
    if found.issuer != issuer:
        hint = "`plasma iam provider put` with --issuer exactly as the provider writes it, if it is the right one"
        raise ProviderFailed(f"{issuer} calls itself {found.issuer[:200]!r}", hint=hint)
    here = not parse_url(issuer).secure
    endpoints = (found.authorization_endpoint, found.token_endpoint, found.jwks_uri)
    for endpoint in (*endpoints, *filter(None, (found.userinfo_endpoint, found.device_authorization_endpoint))):
        try:
            safe = "://" in endpoint and _is_safe(parse_url(endpoint), issuer_is_here=here)
        except ConfigError:
            safe = False
        if not safe:
            raise ProviderFailed(f"{issuer} names an address that cannot be used: {endpoint[:200]!r}")
    return found


def _is_safe(url: Url, *, issuer_is_here: bool) -> bool:
    return url.secure or (issuer_is_here and is_loopback(url.host))
