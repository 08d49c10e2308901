"""Authenticates requests that change state, by a shared bearer token or a client certificate.

Reads need no credentials, because they return no secrets. A change must name its operator, and must carry credentials
if the server is configured to require them. If both a token and a client CA are configured, either is enough. The token
is compared in constant time, and never appears in a log, a process title or an error.
"""

import hmac
from collections.abc import Callable, Mapping
from typing import Any

from plasmacloud.base.problems import FORBIDDEN, INVALID, UNAUTHENTICATED, Problem

MAX_NAME_CHARS = 128
MAX_REASON_CHARS = 1024
PEER_SCOPE_KEY = "plasma.peer"
CLIENT_CERTIFICATE_SCOPE_KEY = "plasma.client-certificate"


def client_certificate(scope: Mapping[str, Any]) -> bytes | None:
    """Return the client's certificate in DER: empty if it presented none, or None if the server did not ask."""
    certificate = (scope.get("extensions") or {}).get(CLIENT_CERTIFICATE_SCOPE_KEY)
    assert certificate is None or isinstance(certificate, bytes)
    return certificate


def subject_of(peer_certificate: dict[str, Any] | None) -> str:
    """Return a verified certificate's common name, or else its first alternative name, or else an empty string."""
    if not peer_certificate:
        return ""
    for part in peer_certificate.get("subject", ()):
        for name, value in part:
            if name == "commonName":
                return str(value)
    for _kind, value in peer_certificate.get("subjectAltName", ()):
        return str(value)
    return ""


def certificate_name(scope: Mapping[str, Any]) -> str:
    """Return the subject name of the client's certificate, or an empty string if it presented none."""
    return subject_of((scope.get("extensions") or {}).get(PEER_SCOPE_KEY))


class Authenticator:
    """Checks the credentials of requests that change state. Without a token or certificates, it admits every request.

    Hints name ``command`` as the client, which must have the flags --token-file, --cert and --key.
    """

    def __init__(self, *, token: str | Callable[[], str], certificates: bool, command: str = "plasma ha") -> None:
        self._command = command
        self._token = token
        self._certificates = certificates

    def admit(self, *, authorization: str, subject: str, origin: str, host: str) -> None:
        """Raise `Problem` unless this caller may make changes."""
        if origin and origin.partition("://")[2] != host:
            raise Problem(FORBIDDEN, "calls from web pages of another origin are refused")
        token = self._token() if callable(self._token) else self._token
        if not token and not self._certificates:
            return
        if self._certificates and subject:
            return
        if token and _same_token(authorization, token):
            return
        ways = []
        if token:
            ways.append("the header 'Authorization: Bearer TOKEN'" + self._flags("--token-file"))
        if self._certificates:
            ways.append("a client certificate" + self._flags("--cert, --key"))
        wrong = "the token is wrong" if authorization and token else "the request has no credentials"
        raise Problem(UNAUTHENTICATED, wrong, hint=f"send {' or '.join(ways)}")

    def _flags(self, flags: str) -> str:
        return f" ({self._command}: {flags})" if self._command else ""


def _same_token(authorization: str, token: str) -> bool:
    scheme, _, given = authorization.partition(" ")
    return scheme.lower() == "bearer" and hmac.compare_digest(given.strip().encode(), token.encode())


def check_operator(operator: str, subject: str, reason: str | None = None) -> str:
    """Validate the operator and the reason, and return the name for the audit log.

    Without an operator, the name is the certificate's subject. Raises `Problem`.
    """
    name = operator.strip() or subject
    if not name:
        raise Problem(INVALID, "operator is missing: name the person who requests this change")
    if len(name) > MAX_NAME_CHARS or not name.isprintable():
        raise Problem(INVALID, f"operator is not a name of at most {MAX_NAME_CHARS} printable characters")
    if reason is not None and not reason.strip():
        raise Problem(INVALID, "reason is missing: it is recorded in the audit log")
    if reason is not None and len(reason) > MAX_REASON_CHARS:
        raise Problem(INVALID, f"reason has more than {MAX_REASON_CHARS} characters")
    return name
