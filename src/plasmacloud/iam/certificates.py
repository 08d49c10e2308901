"""The mapping of a client certificate, already verified by TLS, to a user.

The common name must equal the user name: `plasma pki issue ann --client` creates a certificate for ann. Subject
alternative names are addresses and never identify users. Anyone who can issue certificates from the CA can impersonate
any user.

A certificate that is also valid for servers belongs to a machine, whatever its name, and cannot be used to log in.
"""

from typing import NamedTuple

from cryptography import x509

from plasmacloud.base import pki
from plasmacloud.iam.sessions import LoginRefused


class Holder(NamedTuple):
    """A certificate's holder. ``lasts_s`` is its remaining validity; ``machine`` marks a server certificate."""

    user: str
    lasts_s: float
    machine: bool


def read_holder(certificate: bytes | None, now_s: float) -> Holder:
    """Return the holder of a certificate from `http_api.authentication.client_certificate`. Raises `LoginRefused`."""
    if certificate is None:
        hint = "start it with --tls-cert, --tls-key and --client-ca"
        raise LoginRefused("this identity server does not accept client certificates", hint=hint)
    if not certificate:
        raise LoginRefused("no client certificate was presented", hint="pass --cert FILE --key FILE")
    holder = pki.read_holder(certificate)
    if not holder.name:
        raise LoginRefused("the certificate must have exactly one common name, which identifies the user")
    lasts_s = x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp() - now_s
    return Holder(holder.name, lasts_s, holder.server)
