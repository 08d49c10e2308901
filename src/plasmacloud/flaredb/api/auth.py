"""Authentication and authorization of API requests, by static token, client certificate or IAM.

If none of these is configured, all requests are accepted except those from web pages. In a closed cluster, only a
machine's certificate has full access, and a person's certificate has the rights of its IAM user.
"""

import contextlib
import hmac
from base64 import b64decode

from aiohttp import web

from plasmacloud.base.address import is_loopback
from plasmacloud.base.files.machine_roster import roster_of
from plasmacloud.common.http_api.access import Access
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.certificate_callers import identify_certificate
from plasmacloud.identity.records import EVERYWHERE
from plasmacloud.identity.verifier import Stale, Verifier


class UnknownCaller(MetricsError):
    """The caller is not authenticated."""

    status, kind = 401, "unauthorized"


class ForbiddenCaller(MetricsError):
    """The caller is not authorized for this action."""

    status, kind = 403, "forbidden"


def admit(http: web.BaseRequest, access: Access, verifier: Verifier | None, action: str, tenant: str) -> None:
    """Authorize a request or raise `MetricsError`. For IAM, a tenant is the project of the same name."""
    token = _token(http.headers.get("Authorization", ""))
    if access.token and hmac.compare_digest(token.encode(errors="replace"), access.current_token().encode()):
        return
    tls, roster = http.get_extra_info("ssl_object"), roster_of(access.tls.certificate if access.tls else None)
    certificate = (tls.getpeercert(binary_form=True) or b"") if access.certificates and tls else None
    personal = bool(certificate) and not roster.admits(certificate)
    if verifier is not None and (token or personal):
        if not token and "Origin" in http.headers:
            raise ForbiddenCaller("a token is required for requests from a web page")
        try:
            caller = (
                verifier.identify(token, certificate) if token else identify_certificate(verifier, certificate or b"")
            )
            decision = verifier.decide(caller, action, tenant)
        except TokenRefused as refused:
            raise UnknownCaller(str(refused)) from None
        except Stale as stale:
            raise RegionUnavailable(str(stale)) from None
        if not decision.allowed:
            raise ForbiddenCaller(decision.why)
        return
    is_open = not (access.token or access.certificates or verifier or roster.closed)
    if not is_open and (personal or not http.get_extra_info("peercert")):
        raise UnknownCaller("authentication required: send a token (Bearer or Basic) or a client certificate")
    host = http.headers.get("Host", "").rpartition(":")[0].strip("[]") or http.headers.get("Host", "")
    if "Origin" in http.headers or (is_open and is_loopback(access.listen.host) and not is_loopback(host)):
        raise ForbiddenCaller("a token is required for requests from a web page or with a non-loopback Host header")


def admit_scraper(http: web.BaseRequest, access: Access, verifier: Verifier | None) -> None:
    """Authorize a request for this server's own metrics, which only a closed cluster restricts."""
    if roster_of(access.tls.certificate if access.tls else None).closed:
        admit(http, access, verifier, "metrics.read", EVERYWHERE)


def _token(authorization: str) -> str:
    """Extract the token from an Authorization header, as sent by Prometheus, Grafana or Telegraf."""
    scheme, _, token = authorization.partition(" ")
    if scheme.lower() != "basic":
        return token.strip()
    with contextlib.suppress(ValueError):
        return b64decode(token).decode().partition(":")[2]
    return ""
