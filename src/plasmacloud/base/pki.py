"""A minimal certificate authority (CA) for mutual TLS within a cluster.

One directory holds ``ca.crt`` and ``ca.key``, and ``NAME.crt`` and ``NAME.key`` for each subject. The CA key only signs
certificates, so that directory belongs on one secure machine; a member needs only ``ca.crt`` and its own two files.
Keys are ECDSA P-256, written once with mode 0600, and never printed.

The common name identifies the holder to servers and operators; the subject alternative names are the addresses that
clients dial (RFC 9525). Certificates allow both server and client authentication, because a member is both, unless
``client_only`` is set.
"""

import contextlib
import hashlib
import ipaddress
import re
import shlex
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import create_directory_durably, write_durably

AUTHORITY = "ca"
DEFAULT_AUTHORITY_DAYS = 3650
DEFAULT_DAYS = 365
_BACKDATED = timedelta(minutes=5)  # clocks of new machines may be behind
_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,62}[A-Za-z0-9])?")
_HOST = re.compile(r"(?=.{1,253}\Z)(?!.*\.\.)(?:\*\.)?[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?")


class Certificate(NamedTuple):
    """A summary of a certificate. Times are UTC; ``server`` and ``client`` are its allowed uses."""

    path: Path
    name: str
    hosts: tuple[str, ...]
    issuer: str
    not_before: datetime
    not_after: datetime
    serial: int
    is_authority: bool
    server: bool
    client: bool

    def days_left(self, now: datetime) -> float:
        """Return the days until expiry, negative once expired."""
        return (self.not_after - now) / timedelta(days=1)


def init_authority(directory: Path, *, name: str = "PlasmaCloud", days: int = DEFAULT_AUTHORITY_DAYS) -> Certificate:
    """Create a CA. Raises `ConfigError` if the directory already has one or cannot be written."""
    _check_days(days)
    certificate_file, key_file = _files(directory, AUTHORITY)
    for file in (certificate_file, key_file):
        if file.exists():
            raise ConfigError(
                f"{file} exists: a new CA would invalidate every certificate of the existing one",
                hint="use the existing CA (plasma pki issue), or choose another directory",
            )
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{name} CA")])
    usage = _key_usage(key_cert_sign=True, crl_sign=True)
    certificate = (
        _builder(subject, subject, key.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    with _writing(directory):
        create_directory_durably(directory, mode=0o700)
        _write(key_file, _encode_key(key), secret=True)
        _write(certificate_file, certificate.public_bytes(serialization.Encoding.PEM), secret=False)
    return read_certificate(certificate_file)


def extend_authority(directory: Path, *, days: int = DEFAULT_AUTHORITY_DAYS) -> Certificate:
    """Make the CA valid for ``days`` from now, even if it has expired. Raises `ConfigError`.

    The name and the key stay, so the old and the new ``ca.crt`` verify the same certificates. Further CAs in the file
    are kept.
    """
    _check_days(days)
    file = _files(directory, AUTHORITY)[0]
    authority, key = _load_authority(directory)
    if authority.issuer != authority.subject:
        raise ConfigError(f"{file} was issued by another CA", hint="have that CA renew it")
    builder = _builder(authority.subject, authority.subject, key.public_key(), days, _describe(file, authority))
    for extension in authority.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    with _writing(directory):
        bundle = [builder.sign(key, hashes.SHA256()), *x509.load_pem_x509_certificates(file.read_bytes())[1:]]
        _write(file, b"".join(each.public_bytes(serialization.Encoding.PEM) for each in bundle), secret=False)
    return read_certificate(file)


def default_days(directory: Path) -> int:
    """Return `DEFAULT_DAYS`, or fewer in the CA's last year. Raises `ConfigError`."""
    days_left = read_certificate(_files(directory, AUTHORITY)[0]).days_left(datetime.now(UTC))
    return max(1, min(DEFAULT_DAYS, int(days_left)))


def issue(
    directory: Path,
    name: str,
    hosts: Sequence[str] = (),
    *,
    days: int = DEFAULT_DAYS,
    client_only: bool = False,
    replace: bool = False,
) -> Certificate:
    """Sign a certificate for ``name``, valid for ``hosts`` (names and IP addresses).

    With ``replace`` an existing certificate is renewed under a new key: each file is replaced atomically, the key
    first, and servers that watch the files take over both once they fit. A machine of a closed cluster keeps its
    key, which is how the others know it. Raises `ConfigError`.
    """
    _check_days(days)
    if not _NAME.fullmatch(name) or name == AUTHORITY:
        raise ConfigError(
            f"{name!r} is not a valid certificate name",
            hint="use up to 64 letters, digits, '.', '_' and '-', such as the member's name",
        )
    if not hosts and not client_only:
        raise ConfigError(
            f"no address for {name}: clients could not verify the server's identity",
            hint="list every address that clients use, such as --host 10.0.0.1 --host n1.example, or pass --client",
        )
    certificate_file, key_file = _files(directory, name)
    if not replace and (certificate_file.exists() or key_file.exists()):
        raise ConfigError(f"{name} already has a certificate in {directory}", hint="pass --renew to replace it")
    is_machine = certificate_file.with_suffix(".machines").exists() and key_file.exists()  # see `machine_roster`
    if is_machine and client_only:
        raise ConfigError(f"{name} is the name of this machine", hint="choose another name for a client certificate")
    key = _load_key(key_file) if is_machine else ec.generate_private_key(ec.SECP256R1())
    certificate = _sign(directory, name, key.public_key(), hosts, days=days, client_only=client_only)
    with _writing(directory):
        _write(key_file, _encode_key(key), secret=True)
        _write(certificate_file, certificate.public_bytes(serialization.Encoding.PEM), secret=False)
    return read_certificate(certificate_file)


def request_certificate(directory: Path, name: str) -> bytes:
    """Return a signing request (PKCS #10, PEM) for the key of ``name``.

    The key is created if missing, reused by later calls, and never leaves the directory. Raises `ConfigError`.
    """
    key_file = _files(directory, name)[1]
    with _writing(directory):
        create_directory_durably(directory, mode=0o700)
        if not key_file.exists():
            _write(key_file, _encode_key(ec.generate_private_key(ec.SECP256R1())), secret=True)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(_load_key(key_file), hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


class Requested(NamedTuple):
    """The subject of a signing request. ``key`` is the SHA-256 of its public key, which identifies the machine."""

    name: str
    key: str


def read_request(request: bytes) -> Requested:
    """Verify a signing request's signature and return its subject. Raises `ConfigError`."""
    asked = _load_request(request)
    names = asked.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return Requested(str(names[0].value) if len(names) == 1 else "", _digest(asked))


def key_digest(certificate: bytes | Path) -> str:
    """Return `Requested.key` for a DER certificate or a PEM file. Raises `ValueError` or `ConfigError`."""
    load = (
        _load_certificate(certificate) if isinstance(certificate, Path) else x509.load_der_x509_certificate(certificate)
    )
    return _digest(load)


def _digest(holder: x509.Certificate | x509.CertificateSigningRequest) -> str:
    form = serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    return hashlib.sha256(holder.public_key().public_bytes(*form)).hexdigest()


def sign_request(
    directory: Path, request: bytes, hosts: Sequence[str], *, days: int = DEFAULT_DAYS, replaces: bytes | None = None
) -> bytes:
    """Sign a request and return the PEM certificate for ``hosts``, without writing it. Raises `ConfigError`.

    ``replaces`` is a verified DER certificate, whose hosts and period of validity the new one includes.
    """
    key = _load_request(request).public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise ConfigError("the signing request is not for an ECDSA key")
    previous = _describe(Path(), x509.load_der_x509_certificate(replaces)) if replaces else None
    made = _sign(directory, read_request(request).name, key, hosts, days=days, shorten=True, previous=previous)
    return made.public_bytes(serialization.Encoding.PEM)


def renew(directory: Path, file: Path, more_hosts: Sequence[str] = ()) -> Certificate:
    """Renew the server certificate in ``file``, even if it has expired. It keeps its key. Raises `ConfigError`."""
    previous, key = read_certificate(file), _load_certificate(file).public_key()
    if previous.is_authority or not previous.server or not isinstance(key, ec.EllipticCurvePublicKey):
        raise ConfigError(f"{file} is not the certificate of a machine", hint="use `plasma pki issue --renew`")
    if not verify_issued(directory, previous):
        raise ConfigError(f"{file} was not issued by the CA in {directory}", hint="use `plasma pki issue --renew`")
    renewed = _sign(directory, previous.name, key, more_hosts, days=DEFAULT_DAYS, shorten=True, previous=previous)
    with _writing(file.parent):
        _write(file, renewed.public_bytes(serialization.Encoding.PEM), secret=False)
    return read_certificate(file)


def install(directory: Path, name: str, certificate: bytes) -> Certificate:
    """Store a PEM certificate next to its key, or store a new CA certificate. Raises `ConfigError`."""
    file = _files(directory, name)[0]
    with _writing(directory):
        _write(file, certificate, secret=False)
    return read_certificate(file)


def install_authority_key(directory: Path, key: bytes) -> None:
    """Store the CA's PEM key next to its certificate, so that this machine can sign. Raises `ConfigError`."""
    certificate_file, key_file = _files(directory, AUTHORITY)
    try:
        offered = serialization.load_pem_private_key(key, password=None).public_key()
    except (ValueError, TypeError) as error:
        raise ConfigError("the data is not an unencrypted PEM key") from error
    if offered != _load_certificate(certificate_file).public_key():
        raise ConfigError(f"the received key is not the key of {certificate_file}")
    with _writing(directory):
        _write(key_file, key, secret=True)


def fingerprint(certificate: bytes) -> bytes:
    """Return the SHA-256 fingerprint of a PEM certificate, or of the first in a bundle. Raises `ConfigError`."""
    return hashlib.sha256(first_certificate(certificate)).digest()


def first_certificate(bundle: bytes) -> bytes:
    """Return the first certificate of a PEM bundle in DER form. Raises `ConfigError`."""
    try:
        return x509.load_pem_x509_certificate(bundle).public_bytes(serialization.Encoding.DER)
    except ValueError as error:
        raise ConfigError("the data is not a PEM certificate") from error


def _load_request(request: bytes) -> x509.CertificateSigningRequest:
    try:
        asked = x509.load_pem_x509_csr(request)
    except ValueError as error:
        raise ConfigError("the data is not a PEM signing request") from error
    if not asked.is_signature_valid:
        raise ConfigError("the signing request is not signed with its own key")
    return asked


def _sign(
    directory: Path,
    name: str,
    key: ec.EllipticCurvePublicKey,
    hosts: Sequence[str],
    *,
    days: int,
    client_only: bool = False,
    shorten: bool = False,
    previous: Certificate | None = None,
) -> x509.Certificate:
    """Issue a certificate from the CA in ``directory``.

    It is valid for every host and at every time that ``previous`` is, so a renewal under a wrong clock does no harm.
    With ``shorten``, a certificate that would outlive the CA ends with it, instead of being refused.
    """
    hosts = [*hosts, *(previous.hosts if previous else ())]
    authority, authority_key = _load_authority(directory)
    now, end = datetime.now(UTC), authority.not_valid_after_utc
    extend = f"plasma pki extend-ca --dir {shlex.quote(str(directory))}"
    if now >= end:
        raise ConfigError(f"the CA expired on {end:%F}. If this machine's clock is right, run `{extend}`")
    if now + timedelta(days=days) > end and not shorten:
        raise ConfigError(
            f"a certificate for {days} days would outlive the CA (valid until {end:%F})",
            hint=f"use fewer --days, or run: {extend}",
        )
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH] if client_only else [
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    ]  # fmt: skip
    builder = (
        _builder(
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]), authority.subject, key, days, previous, end
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(digital_signature=True), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), critical=False)
    )
    if hosts:
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in dict.fromkeys(hosts)]), critical=False
        )
    return builder.sign(authority_key, hashes.SHA256())


def read_certificate(file: Path) -> Certificate:
    """Describe a PEM certificate. Raises `ConfigError`."""
    return _describe(file, _load_certificate(file))


def parse_certificate(pem: bytes) -> Certificate:
    """Describe a PEM certificate that has no file yet. Raises `ConfigError`."""
    try:
        return _describe(Path(), x509.load_pem_x509_certificate(pem))
    except ValueError as error:
        raise ConfigError("the data is not a PEM certificate") from error


class Holder(NamedTuple):
    """The common name and allowed uses of a peer's certificate."""

    name: str
    server: bool
    client: bool


def read_holder(der: bytes) -> Holder:
    """Return the holder of a DER certificate that TLS has already verified. Raises `ValueError` if it is malformed.

    Without the extended key usage extension, all uses are allowed (RFC 5280, 4.2.1.12).
    """
    certificate = x509.load_der_x509_certificate(der)
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return Holder(str(names[0].value) if len(names) == 1 else "", *_uses(certificate))


def issued_s(der: bytes) -> float:
    """Return the Unix time at which this CA signed a DER certificate. Raises `ValueError` if it is malformed."""
    return (x509.load_der_x509_certificate(der).not_valid_before_utc + _BACKDATED).timestamp()


def _uses(certificate: x509.Certificate) -> tuple[bool, bool]:
    try:
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return True, True
    return ExtendedKeyUsageOID.SERVER_AUTH in uses, ExtendedKeyUsageOID.CLIENT_AUTH in uses


def list_certificates(directory: Path) -> list[Certificate]:
    """Return all certificates in a directory, the CA's first. Raises `ConfigError`."""
    with reported_as(ConfigError, f"cannot read {directory}"):
        files = sorted(directory.glob("*.crt"))
    if not files:
        raise ConfigError(f"{directory} has no certificates", hint=f"plasma pki init {shlex.quote(str(directory))}")
    found = [read_certificate(file) for file in files]
    return sorted(found, key=lambda certificate: (not certificate.is_authority, certificate.name))


def verify_issued(directory: Path, certificate: Certificate) -> bool:
    """Return whether the directory's CA signed the certificate. Raises `ConfigError`."""
    authority = _load_certificate(_files(directory, AUTHORITY)[0])
    try:
        _load_certificate(certificate.path).verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _files(directory: Path, name: str) -> tuple[Path, Path]:
    return directory / f"{name}.crt", directory / f"{name}.key"


def _check_days(days: int) -> None:
    if not 0 < days <= 36_500:
        raise ConfigError(f"a certificate cannot be valid for {days} days", hint="use 1 to 36500")


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    previous: Certificate | None = None,
    latest: datetime | None = None,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    not_before, not_after = now - _BACKDATED, now + timedelta(days=days)
    not_after = min(not_after, latest or not_after)
    if previous is not None:
        not_before, not_after = min(not_before, previous.not_before), max(not_after, previous.not_after)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_after)
    )


def _key_usage(
    *, digital_signature: bool = False, key_cert_sign: bool = False, crl_sign: bool = False
) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=digital_signature,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=key_cert_sign,
        crl_sign=crl_sign,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    with contextlib.suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(host.strip("[]")))
    if not _HOST.fullmatch(host):
        raise ConfigError(
            f"{host!r} is neither a host name nor an IP address", hint="give it without a port, such as 10.0.0.1"
        )
    return x509.DNSName(host)


def _load_authority(directory: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate_file, key_file = _files(directory, AUTHORITY)
    certificate = _load_certificate(certificate_file)
    key = _load_key(key_file, hint="only a machine with the CA's key can sign certificates")
    if key.public_key() != certificate.public_key():
        raise ConfigError(f"{key_file} is not the key of {certificate_file}")
    return certificate, key


def _load_key(file: Path, hint: str | None = None) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(file.read_bytes(), password=None)
    except OSError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}", hint=hint) from error
    except (ValueError, TypeError) as error:
        raise ConfigError(f"{file} is not an unencrypted PEM key") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(f"{file} is not an ECDSA key")
    return key


def _load_certificate(file: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(file.read_bytes())
    except OSError as error:
        hint = f"plasma pki init {shlex.quote(str(file.parent))}" if file.stem == AUTHORITY else None
        raise ConfigError(f"cannot read {file}: {error.strerror}", hint=hint) from error
    except ValueError as error:
        raise ConfigError(f"{file} is not a PEM certificate") from error


def _describe(file: Path, certificate: x509.Certificate) -> Certificate:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    issuers = certificate.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)
    hosts: list[str] = []
    with contextlib.suppress(x509.ExtensionNotFound):
        alternative = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        hosts += alternative.get_values_for_type(x509.DNSName)
        hosts += map(str, alternative.get_values_for_type(x509.IPAddress))
    is_authority = False
    with contextlib.suppress(x509.ExtensionNotFound):
        is_authority = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    server, client = _uses(certificate)
    return Certificate(
        path=file,
        name=str(names[0].value) if names else "",
        hosts=tuple(hosts),
        issuer=str(issuers[0].value) if issuers else "",
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        serial=certificate.serial_number,
        is_authority=is_authority,
        server=server,
        client=client,
    )


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _writing(directory: Path) -> contextlib.AbstractContextManager[None]:
    return reported_as(ConfigError, f"cannot write to {directory}")


def _write(file: Path, content: bytes, *, secret: bool) -> None:
    """Replace the file atomically, so that it never has partial content or a wider mode."""
    write_durably(file, content, mode=0o600 if secret else 0o644)
