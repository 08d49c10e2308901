"""Whose a client certificate is, once TLS has checked it against the server's authority.

Its common name is the user, letter by letter: `plasma pki issue ann --client` makes one for ann. Alternative names are
addresses, and say nothing about users. Whoever can issue certificates of that authority can be anybody here.

A certificate that servers may use, too, is a machine's, whatever its name: nobody logs in with it.
"""

from typing import NamedTuple

from cryptography import x509

from plasmacloud.base import pki
from plasmacloud.iam.sessions import LoginRefused


class Holder(NamedTuple):
    """``lasts_s``: how long the certificate is still good. ``machine``: servers may use it."""

    user: str
    lasts_s: float
    machine: bool


def read_holder(certificate: bytes | None, now_s: float) -> Holder:
    """``certificate``: as `plasmacloud.common.http_api.authentication.client_certificate` has it. Raises
    `LoginRefused`.
    """
    if certificate is None:
        hint = "start it with --tls-cert, --tls-key and --client-ca"
        raise LoginRefused("this identity server does not ask for certificates", hint=hint)
    if not certificate:
        raise LoginRefused("no certificate was shown", hint="--cert FILE --key FILE")
    holder = pki.read_holder(certificate)
    if not holder.name:
        raise LoginRefused("the certificate has no common name, or several: it does not say which user it is of")
    lasts_s = x509.load_der_x509_certificate(certificate).not_valid_after_utc.timestamp() - now_s
    return Holder(holder.name, lasts_s, holder.server)
