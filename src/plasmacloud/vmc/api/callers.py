"""Who may call: web pages of elsewhere never, others as the server was told.

Either whoever has the server's token or a certificate may change everything
(`plasmacloud.common.http_api.authentication`), or each
caller has an identity with roles (`plasmacloud.common.authorization`).
"""

from typing import Any

from litestar.handlers import BaseRouteHandler

from plasmacloud.base.address import is_loopback
from plasmacloud.common.authorization.guard import IdentityGuard
from plasmacloud.common.authorization.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.authentication import PEER_SCOPE_KEY, Authenticator, subject_of
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages

SECRET = {"secret": True}
"""What is read there is for those who may change things."""


class Callers:
    """Judges them, as a guard of the framework. ``verifier``: callers have identities."""

    def __init__(self, access: Access, verifier: Verifier | None) -> None:
        self._only_here = is_loopback(access.listen.host)
        self._identities = None if verifier is None else IdentityGuard(verifier, _project_of, only_here=self._only_here)
        self._authenticator = Authenticator(token=access.token, certificates=access.certificates, command="")

    async def admit(self, connection: Connection, handler: BaseRouteHandler) -> None:
        """Without identities reading is free, but where a route is marked `SECRET`. Raises `Problem`."""
        if self._identities is not None:
            await self._identities.admit(connection, handler)
            return
        refuse_web_pages(connection, only_here=self._only_here)
        if connection.scope.get("method") not in ("GET", "HEAD") or SECRET.items() <= handler.opt.items():
            self._authenticator.admit(
                authorization=connection.headers.get("authorization", ""),
                subject=certificate_name(connection),
                origin=connection.headers.get("origin", ""),
                host=connection.headers.get("host", ""),
            )


def _project_of(action: str, _connection: Connection) -> str:
    """Hosts belong to no project, and VMs all to the same."""
    return DEFAULT_PROJECT if action.startswith("vm.") else EVERYWHERE


def certificate_name(connection: Connection) -> str:
    """Of the client; empty: it showed none."""
    extensions: dict[str, Any] = dict(connection.scope.get("extensions") or {})
    return subject_of(extensions.get(PEER_SCOPE_KEY))
