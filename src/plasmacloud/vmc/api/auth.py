"""Access control for the API. Requests from other sites' web pages are always rejected.

Depending on the server's options, either any caller with the server's token or a client certificate may change
everything (`plasmacloud.common.http_api.authentication`), or each caller has an identity with roles
(`plasmacloud.common.authorization`).
"""

from litestar.handlers import BaseRouteHandler

from plasmacloud.base.address import is_loopback
from plasmacloud.common.authorization.guard import IdentityGuard
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.authentication import Authenticator, certificate_name
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages

SECRET = {"secret": True}
"""A route option: reading this route requires the same credentials as making changes."""


class Callers:
    """The route guard that authorizes callers. With ``verifier``, callers need IAM identities."""

    def __init__(self, access: Access, verifier: Verifier | None) -> None:
        self._only_here = is_loopback(access.listen.host)
        self._identities = None if verifier is None else IdentityGuard(verifier, only_here=self._only_here)
        self._authenticator = Authenticator(token=access.token, certificates=access.certificates, command="")

    async def admit(self, connection: Connection, handler: BaseRouteHandler) -> None:
        """Authorize a request, or raise `Problem`. Without IAM, reads are open unless the route is marked `SECRET`."""
        if self._identities is not None:
            await self._identities.admit(connection, handler)
            return
        refuse_web_pages(connection, only_here=self._only_here)
        if connection.scope.get("method") not in ("GET", "HEAD") or SECRET.items() <= handler.opt.items():
            self._authenticator.admit(
                authorization=connection.headers.get("authorization", ""),
                subject=certificate_name(connection.scope),
                origin=connection.headers.get("origin", ""),
                host=connection.headers.get("host", ""),
            )
