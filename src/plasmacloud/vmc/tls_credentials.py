"""TLS credentials for QEMU's tools on storage servers, and the check of when TLS is required.

The tools use the machine's own certificate; guests do not. QEMU expects fixed file names, and reads the
files only once, when a credentials object is created. This module therefore creates symlinks with those names, and
derives the object's ID from the state of the files, so that the first connection after a renewal creates a new object.
"""

import contextlib
import ipaddress
import zlib
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.address import Address, is_loopback
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.tls import TlsFiles

FLAGS: Final = "--cacert, --cert and --key"

FFDHE2048: Final = """\
-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
"""
"""The DH group of RFC 7919. Without it, QEMU generates one, and is unresponsive for the seconds that this takes."""

Execute = Callable[[str, dict[str, object]], Awaitable[Any]]
"""A function that executes a QMP command."""


class TlsCredentials:
    """A certificate, key and CA, linked into ``directory`` under QEMU's file names. Raises `ConfigError`."""

    def __init__(self, files: TlsFiles, directory: Path) -> None:
        assert files.certificate is not None
        assert files.key is not None
        assert files.authority is not None
        self.files = files
        self._directory = directory
        links = {"ca-cert.pem": files.authority}
        for endpoint in ("client", "server"):
            links |= {f"{endpoint}-cert.pem": files.certificate, f"{endpoint}-key.pem": files.key}
        with contextlib.suppress(OSError):  # A restart must not need to write, because the disk may have failed.
            linked = all((directory / name).readlink() == file.absolute() for name, file in links.items())
            if linked and (directory / "dh-params.pem").read_bytes() == FFDHE2048.encode():
                return
        with reported_as(ConfigError, f"cannot write to {directory}"):
            directory.mkdir(mode=0o700, exist_ok=True)
            for name, file in links.items():
                (directory / name).unlink(missing_ok=True)
                (directory / name).symlink_to(file.absolute())
            (directory / "dh-params.pem").write_text(FFDHE2048)

    def as_client(self) -> dict[str, object]:
        """Return the `object-add` arguments for outgoing connections."""
        return self._object("client")

    def as_server(self) -> dict[str, object]:
        """Return the `object-add` arguments for incoming connections."""
        return self._object("server")

    def _object(self, endpoint: str) -> dict[str, object]:
        name = f"tls-{endpoint}-{zlib.crc32(repr(self.files.stamp()).encode()):08x}"
        return credentials_object(name, endpoint, str(self._directory))


def credentials_object(name: str, endpoint: str, directory: str) -> dict[str, object]:
    """Return the `object-add` arguments for the credentials in a directory."""
    return {
        "qom-type": "tls-creds-x509",
        "id": name,
        "endpoint": endpoint,
        "dir": directory,
        "verify-peer": True,
        "sanity-check": False,  # before QEMU 10.2, this check rejects elliptic-curve keys (RFC 8813)
    }


async def add_credentials(execute: Execute, credentials: Mapping[str, object]) -> str:
    """Create the credentials object in QEMU unless it exists, and return its ID. Errors of ``execute`` propagate."""
    name = str(credentials["id"])
    any_there = "objects" in {each["name"] for each in await execute("qom-list", {"path": "/"})}
    there = await execute("qom-list", {"path": "/objects"}) if any_there else ()
    if name not in {each["name"] for each in there}:
        await execute("object-add", dict(credentials))
    return name


def is_complete(files: TlsFiles | None) -> bool:
    """Return whether ``files`` has a certificate, a key and a CA."""
    return files is not None and None not in (files.certificate, files.key, files.authority)


def speaks_tls(files: TlsFiles | None, listen: Address, reached: Address, *, insecure: bool, what: str) -> bool:
    """Return whether a server should require TLS with client certificates from its own CA.

    ``listen`` and ``reached`` are its bind and advertised addresses. ``what`` describes its traffic for the error
    message. Raises `ConfigError` if that traffic would cross the network unencrypted without ``insecure``.
    """
    if insecure:
        return False
    lacking = _lacking(files, reached.host)
    if lacking and not is_loopback(listen.host):
        raise ConfigError(
            f"--listen {listen} can be reached from other machines, and {what} would cross the network in plain text: "
            f"{lacking}",
            hint=f"pass {FLAGS} for a certificate from `plasma pki issue NAME --host ADDRESS`, "
            "or use --insecure on a trusted network",
        )
    return not lacking


def _lacking(files: TlsFiles | None, host: str) -> str:
    """Return why the machine's certificate cannot serve ``host``, or "" if it can."""
    if files is None or files.certificate is None or not is_complete(files):
        return "this machine has no certificate"
    from plasmacloud.base.pki import read_certificate

    certificate = read_certificate(files.certificate)
    if not certificate.server:
        return f"{files.certificate} is for clients only"
    if host not in certificate.hosts and f"*.{host.partition('.')[2]}" not in certificate.hosts:
        return "" if _is_unspecified(host) else f"{files.certificate} is not valid for {host}"
    return ""


def _is_unspecified(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False
