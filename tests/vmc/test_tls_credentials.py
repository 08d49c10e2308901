"""When hosts and storage servers use TLS, and the credentials that QEMU gets."""

import base64
from pathlib import Path

import pytest

from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.tls_credentials import TlsCredentials, speaks_tls

NETWORK, LOOPBACK, EVERYWHERE = (Address(host, 7390) for host in ("10.0.0.1", "127.0.0.1", "0.0.0.0"))


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("pki")
    init_authority(directory)
    issue(directory, "h1", ["10.0.0.1", "h1.example"])
    issue(directory, "all", ["*.example"])
    issue(directory, "operator", client_only=True)
    return directory


def test_a_server_with_a_matching_certificate_uses_tls_unless_insecure_is_set(pki: Path) -> None:
    h1 = TlsFiles.of(pki, "h1")
    assert speaks_tls(h1, NETWORK, NETWORK, insecure=False, what="disks")
    assert speaks_tls(h1, EVERYWHERE, Address("h1.example", 1), insecure=False, what="disks")
    assert speaks_tls(h1, EVERYWHERE, EVERYWHERE, insecure=False, what="disks")
    assert speaks_tls(TlsFiles.of(pki, "all"), EVERYWHERE, Address("h2.example", 1), insecure=False, what="disks")
    assert not speaks_tls(h1, NETWORK, NETWORK, insecure=True, what="disks")


@pytest.mark.parametrize(
    ("name", "listen", "why"),
    [
        ("", NETWORK, "this machine has no certificate"),
        ("operator", NETWORK, r"operator\.crt is for clients only"),
        ("h1", Address("10.0.0.2", 1), r"h1\.crt is not valid for 10\.0\.0\.2"),
    ],
)
def test_without_a_usable_certificate_plain_text_is_refused_except_on_loopback(
    pki: Path, name: str, listen: Address, why: str
) -> None:
    files = TlsFiles.of(pki, name) if name else None
    with pytest.raises(ConfigError, match=f"disks would cross the network in plain text: .*{why}"):
        speaks_tls(files, listen, listen, insecure=False, what="disks")
    assert not speaks_tls(files, LOOPBACK, LOOPBACK, insecure=False, what="disks"), "it does not leave this machine"


def test_a_renewed_certificate_gets_a_new_qemu_object_id(pki: Path, tmp_path: Path) -> None:
    credentials = TlsCredentials(TlsFiles.of(pki, "h1"), tmp_path / "tls")
    before = credentials.as_client()
    assert credentials.as_client() == before
    issue(pki, "h1", ["10.0.0.1"], replace=True)
    assert credentials.as_client()["id"] != before["id"]
    assert (tmp_path / "tls" / "server-cert.pem").read_bytes() == (pki / "h1.crt").read_bytes()
    TlsCredentials(TlsFiles.of(pki, "operator"), tmp_path / "tls")
    assert (tmp_path / "tls" / "client-key.pem").read_bytes() == (pki / "operator.key").read_bytes()


def test_qemu_gets_predefined_diffie_hellman_parameters(pki: Path, tmp_path: Path) -> None:
    """QEMU would otherwise generate them, and be unresponsive for seconds."""
    TlsCredentials(TlsFiles.of(pki, "h1"), tmp_path / "tls")
    _, *encoded, _ = (tmp_path / "tls" / "dh-params.pem").read_text().splitlines()
    prime, generator = base64.b64decode("".join(encoded))[9:-3], base64.b64decode("".join(encoded))[-3:]
    assert len(prime) == 256
    assert prime[:8] == prime[-8:] == b"\xff" * 8  # as in all groups of RFC 7919
    assert generator == b"\x02\x01\x02"
