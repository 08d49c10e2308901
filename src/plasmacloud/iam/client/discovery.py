"""Learns the addresses of a cluster's API and identity servers, and keeps them with the stored login."""

from urllib.parse import urlsplit

import msgspec

from plasmacloud.common.http_api.discovery import KnownServers
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.iam.client.credentials import Credentials, read_credentials, write_credentials
from plasmacloud.iam.client.session import alone, ask_as_user

_EVERY_ADDRESS = ("0.0.0.0", "::")


def with_servers(own: Credentials, known: KnownServers) -> Credentials:
    """Return the login with the announced servers. The identity servers that the user named stay first."""
    first = parse_url(own.servers[0])

    def usable(urls: tuple[str, ...]) -> list[str]:
        """Fill in wildcard addresses, and never send a token in plain text if the login used TLS."""
        host = f"[{first.host}]" if ":" in first.host else first.host
        parts = [urlsplit(url) for url in urls]
        return [
            f"{it.scheme}://{host}:{it.port}" if it.hostname in _EVERY_ADDRESS else it.geturl()
            for it in parts
            if it.scheme == "https" or not first.secure
        ]

    api = own.api_servers if own.api_pinned else tuple(dict.fromkeys(usable(known.api))) or own.api_servers
    others = [url for url in usable(known.identity) if url not in own.servers]
    return msgspec.structs.replace(own, api_servers=api, other_servers=tuple(dict.fromkeys(others)))


async def refresh_servers(timeout_s: float) -> Credentials:
    """Ask the identity service for the current servers, and store them. Raises `PlasmaError`."""
    known = msgspec.convert(await ask_as_user("GET", "/v1/servers", timeout_s=timeout_s), KnownServers)
    with alone():
        own = with_servers(read_credentials(), known)
        write_credentials(own)
    return own
