"""A client's certificate is verified on every connection, even if the client tries to resume a TLS session."""

import shutil
import ssl
from pathlib import Path

import pytest

from plasmacloud.base import pki
from plasmacloud.base.tls import ServerTls, TlsFiles

VERSIONS = [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]
WAYS = [{"require_client": True}, {"ask_client": True}]


def shake_hands(
    server: ssl.SSLContext, client: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """(client's side, server's side) of a connection in memory."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    near = client.wrap_bio(to_client, to_server, server_hostname="127.0.0.1", session=session)
    far = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(8):
        for side in (near, far):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                pass
    far.write(b"x")
    assert near.read(1) == b"x"
    return near, far


@pytest.mark.parametrize("version", VERSIONS, ids=lambda version: version.name)
@pytest.mark.parametrize("way", WAYS, ids=str)
def test_session_resumption_cannot_bypass_the_removal_of_a_ca(
    tmp_path: Path, version: ssl.TLSVersion, way: dict[str, bool]
) -> None:
    old, new, live = tmp_path / "old", tmp_path / "new", tmp_path / "live"
    for directory in (old, new):
        pki.init_authority(directory)
        pki.issue(directory, "n1", ["127.0.0.1"])
        pki.issue(directory, "ann", client_only=True)
    shutil.copytree(old, live)
    now_s = 0.0
    tls = ServerTls(TlsFiles.of(live, "n1"), **way, clock=lambda: now_s)
    both = tmp_path / "both.crt"
    both.write_text((old / "ca.crt").read_text() + (new / "ca.crt").read_text())
    client = ssl.create_default_context(cafile=str(both))
    client.minimum_version = client.maximum_version = version
    client.load_cert_chain(old / "ann.crt", old / "ann.key")

    near, far = shake_hands(tls.context, client)
    assert (far.getpeercert() or {})["subject"][0] == (("commonName", "ann"),)
    session = near.session
    again, _ = shake_hands(tls.context, client, session)
    assert not again.session_reused
    for name in ("ca.crt", "n1.crt", "n1.key"):
        shutil.copy(new / name, live / name)
    now_s = 10.0
    for context in (tls.context, tls.latest()):
        with pytest.raises(ssl.SSLError):
            shake_hands(context, client, session)
    assert tls.reloads == 1


def test_without_client_certificates_sessions_are_resumed(tmp_path: Path) -> None:
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "n1", ["127.0.0.1"])
    tls = ServerTls(TlsFiles.of(tmp_path, "n1"))
    client = ssl.create_default_context(cafile=str(tmp_path / "ca.crt"))
    near, _ = shake_hands(tls.context, client)
    again, _ = shake_hands(tls.context, client, near.session)
    assert again.session_reused
