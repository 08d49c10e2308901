"""Decides whether a command reaches the cluster through its API or through its store.

1. ``--api`` selects the API.
2. A person's certificate selects the API of the machines in ``--endpoints`` if their store refuses it.
3. ``--endpoints`` selects the store, and so does a readable key on a machine of the cluster.
4. A login that knows API servers selects them.
5. Otherwise the store is expected at its default address.
"""

import asyncio
import contextlib
import functools
import os
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Final

from plasmacloud.base.address import Address, parse_address
from plasmacloud.base.errors import ConfigError, PlasmaError

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_target import ApiTarget
    from plasmacloud.cli.common.settings import Settings
    from plasmacloud.iam.client.credentials import Credentials

_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""The first bytes of an HTTP/2 client, including an empty SETTINGS frame (RFC 9113, 3.4)."""


def choose_api(settings: "Settings") -> "ApiTarget | None":
    """Return the API servers that a command should call, or None if it should use the store. Raises `PlasmaError`."""
    if settings.api:
        return _target(settings, tuple(filter(None, map(str.strip, settings.api.split(",")))), _login())
    if settings.own_cluster and _can_read_key(settings):
        return None
    if not settings.endpoints_given and (login := _login()) is not None and login.api_servers:
        return _target(settings, login.api_servers, login, discovered=not login.api_pinned)
    if not settings.own_cluster and _is_refused_person(settings):
        return _target(settings, _api_beside(settings.endpoint_list), None)
    return None


def own_api(settings: "Settings") -> "ApiTarget | None":
    """Return the API server of this machine, if it belongs to a cluster."""
    from plasmacloud.cli.common.cloud.api_target import API_PORT

    return _target(settings, (f"{settings.machine_url}:{API_PORT}",), None) if settings.own_cluster else None


def machine_only_hint(settings: "Settings") -> str:
    """Return the hint for a command without a route if the user has access only to the API, or else an empty string."""
    with contextlib.suppress(PlasmaError):
        if not (settings.own_cluster or settings.endpoints_given) and choose_api(settings) is not None:
            return "this command does not work with a login or --api; run it as root on a machine of the cluster"
    return ""


def _can_read_key(settings: "Settings") -> bool:
    return settings.tls is None or settings.tls.key is None or os.access(settings.tls.key, os.R_OK)


def _login() -> "Credentials | None":
    from plasmacloud.iam.client.credentials import credentials_path, read_credentials

    return read_credentials() if os.path.exists(credentials_path()) else None


def _target(
    settings: "Settings", servers: tuple[str, ...], login: "Credentials | None", *, discovered: bool = False
) -> "ApiTarget":
    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.cli.common.cloud.api_target import ApiTarget
    from plasmacloud.common.http_api.token_file import read_token

    if not servers:
        raise ConfigError("--api names no server", hint="for example: --api https://10.0.0.1:7380")
    tls = settings.tls or TlsFiles()
    own = not settings.own_cluster or (tls.key is not None and os.access(tls.key, os.R_OK))
    return ApiTarget(
        servers,
        timeout_s=settings.timeout_s,
        ca=(tls.authority if own else None) or (Path(login.ca) if login and login.ca else None),
        cert=tls.certificate if own else None,
        key=tls.key if own else None,
        token=read_token(settings.api_token_file) if settings.api_token_file else "",
        login=login is not None,
        discovered=discovered,
        project=login.project if login and not settings.api_token_file and not (own and tls.certificate) else "",
    )


def _is_refused_person(settings: "Settings") -> bool:
    """Return whether the certificate is a person's, and the store refuses it, as that of a closed cluster does."""
    if settings.tls is None or settings.tls.certificate is None:
        return False
    from plasmacloud.base.pki import read_certificate
    from plasmacloud.base.staggered_race import AllFailed, first_of
    from plasmacloud.base.tls import ClientTls

    if read_certificate(settings.tls.certificate).server or not (members := _members(settings.endpoint_list)):
        return False
    context = ClientTls(settings.tls).context
    attempts = [functools.partial(_hangs_up, member, context, settings.timeout_s / 2) for member in members]
    try:
        return asyncio.run(first_of(attempts, lambda _: None))
    except AllFailed:  # The store's client explains why no member can be reached.
        return False


async def _hangs_up(member: Address, context: ssl.SSLContext, timeout_s: float) -> bool:
    """Return whether a member closes the connection instead of speaking HTTP/2. Raises `OSError` if that is unknown."""
    async with asyncio.timeout(timeout_s):
        reader, writer = await asyncio.open_connection(member.host, member.port, ssl=context)
        try:
            writer.write(_HTTP2_PREFACE)
            return not await reader.read(1)
        except ConnectionError:
            return True
        finally:
            writer.transport.abort()


def _members(endpoints: tuple[str, ...]) -> list[Address]:
    """Return the addresses among the endpoints. A file of endpoints exists only on a cluster's own machines."""
    found = []
    for endpoint in endpoints:
        with contextlib.suppress(ConfigError):
            found += [] if endpoint.startswith("@") else [parse_address(endpoint)]
    return found


def _api_beside(endpoints: tuple[str, ...]) -> tuple[str, ...]:
    """Return the URLs at which the machines of the store serve the API by default."""
    from plasmacloud.cli.common.cloud.api_target import API_PORT

    return tuple(dict.fromkeys(Address(member.host, API_PORT).url_with("https") for member in _members(endpoints)))
