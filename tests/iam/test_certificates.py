"""Logging in with a certificate of `plasma pki`, and tokens that are good only together with one."""

import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from iam_server import IamServer, User

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.iam.certificates import read_holder
from plasmacloud.iam.plans import LoginRefused
from support.store import Store
from support.wait import DEADLINE_S, wait_until

NOW = datetime.now(UTC).replace(microsecond=0)


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Ann and bob are people, n1 and n2 machines; mallory is of another authority."""
    directory = tmp_path_factory.mktemp("pki")
    init_authority(directory)
    for name in ("ann", "bob"):
        issue(directory, name, client_only=True)
    for name in ("n1", "n2"):
        issue(directory, name, ["127.0.0.1"])
    init_authority(directory / "other")
    issue(directory / "other", "ann", client_only=True)
    return directory


@pytest.fixture(scope="module")
def secure(iam_store: Store, pki: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[IamServer]:
    """An identity server that asks clients for certificates."""
    flags = ("--tls-cert", f"{pki}/n1.crt", "--tls-key", f"{pki}/n1.key", "--client-ca", f"{pki}/ca.crt")
    server = IamServer(iam_store, tmp_path_factory.mktemp("secure"), *flags, scheme="https")
    try:
        server.start()
        yield server
    finally:
        server.process.stop()


def with_certificate(server: IamServer, pki: Path, name: str) -> tuple[str, ...]:
    directory = pki / name.rpartition("/")[0]
    own = directory / name.rpartition("/")[2]
    return ("--server", server.url, "--ca", f"{pki}/ca.crt", "--cert", f"{own}.crt", "--key", f"{own}.key")


def test_the_common_name_is_the_user(secure: IamServer, ann: User, pki: Path) -> None:
    assert ann.does("login", *with_certificate(secure, pki, "ann")) == "logged in as ann\n"
    assert ann.does("whoami") == "ann\n  admin of everything\n"
    ann.does("logout")
    unknown = ann.plasma("login", *with_certificate(secure, pki, "bob"))
    assert (unknown.exit_code, "user 'bob' does not exist" in unknown.stderr) == (ExitCode.NOT_EXECUTED, True)


def test_foreign_and_unrequested_certificates_are_refused(
    secure: IamServer, server: IamServer, ann: User, pki: Path
) -> None:
    foreign = ann.plasma("login", *with_certificate(secure, pki, "other/ann"))
    assert (foreign.exit_code, "may have rejected --cert" in foreign.stderr) == (ExitCode.UNAVAILABLE, True)
    unasked = ann.plasma("login", *with_certificate(server, pki, "ann"))
    assert "does not accept client certificates" in unasked.stderr
    assert "--client-ca" in unasked.stderr
    lone = ann.plasma("login", "--cert", f"{pki}/ann.crt")
    assert (lone.exit_code, "must be given together" in lone.stderr) == (ExitCode.USAGE, True)


def test_a_workloads_token_needs_its_certificate(
    secure: IamServer, server: IamServer, ann: User, pki: Path, tmp_path: Path
) -> None:
    ann.plasma("iam", "user", "delete", "n1")
    get_token = ("token", "workload", *with_certificate(secure, pki, "n1"))
    assert "plasma iam user create" in ann.plasma(*get_token).stderr
    ann.does("iam", "user", "create", "n1", "--machine")
    token = wait_until(lambda: ann.plasma(*get_token).stdout.strip(), "the other server knows the user")

    def ask(url: str, certificate: str) -> int:
        context = ssl.create_default_context(cafile=f"{pki}/ca.crt")
        if certificate:
            context.load_cert_chain(f"{pki}/{certificate}.crt", f"{pki}/{certificate}.key")
        request = urllib.request.Request(f"{url}/v1/whoami", headers={"Authorization": f"Bearer {token}"})
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_S, context=context) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as refused:
            with refused:
                return refused.code

    wait_until(lambda: ask(secure.url, "n1") == 200, "the token is accepted with its certificate")
    assert [ask(secure.url, other) for other in ("n2", "ann", "")] == [401, 401, 401]
    assert ask(server.url, "") == 401, "a server that sees no certificates cannot check the binding"
    assert token not in secure.log + server.log
    assert "a server certificate and cannot log in" in ann.plasma("login", *get_token[2:]).stderr
    ann.does("iam", "user", "disable", "n1")
    wait_until(lambda: ask(secure.url, "n1") == 401, "the token is refused")
    assert "n1 is disabled" in ann.plasma(*get_token).stderr
    ann.does("iam", "user", "delete", "n1")


def shown(*common_names: str) -> bytes:
    """A certificate in DER, with an alternative name that means nothing here."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, each) for each in common_names])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(NOW).not_valid_after(NOW + timedelta(hours=1))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName("ann")]), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.DER)


def test_a_certificate_needs_exactly_one_common_name() -> None:
    assert read_holder(shown("ann"), NOW.timestamp()) == ("ann", 3600, True), (
        "without a purpose it does for servers, too"
    )
    for certificate, why in ((None, "not accept"), (b"", "no client certificate"), (shown(), "one common name")):
        with pytest.raises(LoginRefused, match=why):
            read_holder(certificate, NOW.timestamp())
    with pytest.raises(LoginRefused, match="exactly one common name"):
        read_holder(shown("ann", "bob"), NOW.timestamp())
