"""Connections to the console server of a host."""

from typing import TYPE_CHECKING, Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.vmc.service.console_location import NoConsole, VmLocation

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

_CONNECT_S: Final = 3.0
_MAX_MESSAGE_BYTES: Final = 32 << 20  # a screenshot is one message


async def connect_to_host(place: VmLocation, path: str, tls: TlsFiles | None) -> "ClientConnection":
    """Open a WebSocket to ``path`` on a host. Raises `NoConsole` if the host refuses it or does not answer."""
    from websockets.asyncio.client import connect  # Most commands load the console's routes, but open no console.
    from websockets.exceptions import InvalidStatus, WebSocketException

    try:
        return await connect(
            place.url(path),
            ssl=place.context(tls),
            compression=None,
            proxy=None,
            open_timeout=_CONNECT_S,
            close_timeout=0.5,
            max_size=_MAX_MESSAGE_BYTES,
        )
    except InvalidStatus as error:
        why = bytes(error.response.body or b"").decode(errors="replace").strip() or str(error)
        raise NoConsole(f"{place.host} refused the connection: {why}") from error
    except (OSError, WebSocketException) as error:
        raise NoConsole(f"cannot reach {place.host} at {place.address}: {str(error) or 'timed out'}") from error
