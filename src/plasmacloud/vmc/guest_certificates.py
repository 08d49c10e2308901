"""Certificates for QEMU processes, which must never hold a key that opens the store.

Each host has its own CA for this purpose, and publishes the CA's certificate in its record. A guest certificate names
one VM by its UUID. Storage servers accept it for that VM's disk only, and another QEMU accepts it for a migration of
that VM only. Nothing else trusts these CAs.

The certificates do not expire. They stop working when the host's record is removed.
"""

import secrets
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.pki import read_holder

_PREFIX: Final = "PlasmaCloud guest "
"""The names of machines and users cannot contain spaces."""
_VALID: Final = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The second date means "no expiry" (RFC 5280, 4.1.2.5)."""
_PEM: Final = serialization.Encoding.PEM


class KeyPair(NamedTuple):
    """A PEM certificate and its PEM key."""

    certificate: bytes
    key: bytes


class GuestAuthority:
    """A host's CA, which is kept in ``file`` and created on first use. Raises `ConfigError`."""

    def __init__(self, file: Path) -> None:
        with reported_as(ConfigError, f"cannot use {file}"):
            try:
                self._load(file.read_bytes())
            except (
                FileNotFoundError,
                ValueError,
            ):  # A power cut may have truncated the file; it also ended all guests.
                created, draft = b"".join(_new_authority()), file.with_suffix(".new")
                draft.touch(0o600)
                draft.write_bytes(created)
                draft.replace(file)
                self._load(created)

    def _load(self, pem: bytes) -> None:
        key = serialization.load_pem_private_key(pem, password=None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key, certificate = key, x509.load_pem_x509_certificate(pem)
        self._name = certificate.subject
        self.certificate = certificate.public_bytes(_PEM).decode()

    def issue(self, vm_uuid: str) -> KeyPair:
        """Create a key and a certificate for one QEMU process of a VM."""
        key = ec.generate_private_key(ec.SECP256R1())
        uses = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
        builder = (
            _builder(_subject(vm_uuid), self._name, key, is_authority=False)
            .add_extension(uses, critical=False)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(host_name(vm_uuid))]), critical=False)
        )
        return _pair(builder.sign(self._key, hashes.SHA256()), key)


def host_name(vm_uuid: str) -> str:
    """Return the name by which a migration's source verifies its target."""
    return f"{vm_uuid}.guest.invalid"


def distinguished_name(vm_uuid: str) -> str:
    """Return the name by which a migration's target verifies its source."""
    return _subject(vm_uuid).rfc4514_string()


def guest_of(certificate: bytes) -> str | None:
    """Return the VM's UUID from a DER certificate that TLS has verified, or None if it is not a guest certificate."""
    name = read_holder(certificate).name
    return name.removeprefix(_PREFIX) if name.startswith(_PREFIX) else None


def _subject(name: str) -> x509.Name:
    """Return a name with one attribute, because GnuTLS and RFC 4514 write several in opposite orders."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _PREFIX + name)])


def _new_authority() -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    name = _subject(f"CA {secrets.token_hex(8)}")  # OpenSSL finds an issuer by its name, which must be unique.
    return _pair(_builder(name, name, key, is_authority=True).sign(key, hashes.SHA256()), key)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_authority: bool
) -> x509.CertificateBuilder:
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
    return builder.not_valid_before(_VALID[0]).not_valid_after(_VALID[1]).add_extension(constraints, critical=True)


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    private = key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(_PEM), private)
