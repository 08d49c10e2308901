"""Validation of a peer's TLS certificate as a member certificate.

TLS has already checked that the certificate is signed by the cluster's CA and currently valid. That is not enough,
because clients have such certificates too. A member certificate allows both server and client use; a client certificate
(`plasma pki issue --client`) does not, and is refused here. The common name identifies the holder.
`plasmacloud.chainfire.membership.peer_certificates`, which knows the members, checks that name against the member ID.
"""

import ssl

import msgspec

from plasmacloud.rpc.peer.wire import PeerRefusal, RefusalCode

ALPN = "plasma-peer"


class PeerCertificate(msgspec.Struct, frozen=True):
    """A peer's certificate. ``name`` is its common name; ``problem``, if set, says why it is not valid for a member."""

    name: str
    problem: str = ""

    def refusal(self, greeted_as: str | None) -> PeerRefusal | None:
        """Return the reason to refuse the holder, or None. ``greeted_as`` is the name in its handshake, if any."""
        if self.problem:
            return PeerRefusal(RefusalCode.CERTIFICATE, self.problem)
        if greeted_as is not None and greeted_as != self.name:
            return PeerRefusal(
                RefusalCode.CERTIFICATE, f"peer claims to be {greeted_as!r}, but its certificate is for {self.name!r}"
            )
        return None


def read_certificate(connection: ssl.SSLObject) -> PeerCertificate:
    """Read the peer's certificate after the TLS handshake."""
    from plasmacloud.base.pki import read_holder  # members without TLS need not load all this

    shown = connection.getpeercert(binary_form=True)
    if not shown:
        return PeerCertificate("", "the peer presented no certificate")
    try:
        holder = read_holder(shown)
    except ValueError as error:
        return PeerCertificate("", f"the peer's certificate cannot be read: {error}")
    if not holder.name:
        return PeerCertificate("", "the peer's certificate has no common name")
    if not (holder.server and holder.client):
        missing = "servers" if holder.client else "clients"
        return PeerCertificate(
            holder.name, f"the certificate of {holder.name!r} is not a member certificate: not valid for {missing}"
        )
    return PeerCertificate(holder.name)
