"""Access control for the API. Requests from other sites' web pages are always rejected.

Depending on the server's options, either any caller with the server's token or a client certificate may change
VMs and hosts (`plasmacloud.common.http_api.authentication`), or each caller has an identity with roles
(`plasmacloud.identity`).
"""

from litestar.handlers import BaseRouteHandler

from plasmacloud.base.address import is_loopback
from plasmacloud.base.files.machine_roster import roster_of
from plasmacloud.base.problems import FORBIDDEN, UNAUTHENTICATED, Problem
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.authentication import Authenticator, certificate_name, client_certificate
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages
from plasmacloud.common.http_api.guard import OPEN, IdentityGuard, caller_of, requirement_of
from plasmacloud.common.tasks.origin import Origin, set_origin
from plasmacloud.identity.verifier import Verifier

SECRET = {"secret": True}
"""A route option: reading this route requires the same credentials as making changes."""
VIA = "plasma.via"
"""The key of a request's scope under which the console names itself as the origin of tasks."""
_ADMINISTRATIVE = ("cluster.admin", "iam.change")
"""The actions that the shared token lacks, because it was issued before the API offered them."""


class Callers:
    """The route guard that authorizes callers. With ``verifier``, callers need IAM identities."""

    def __init__(self, access: Access, verifier: Verifier | None, store_tls: TlsFiles | None = None) -> None:
        self._client_ca = access.tls.authority if access.tls else None
        self._store_ca = store_tls.authority if store_tls else None
        self._only_here = is_loopback(access.listen.host)
        self._identities = (
            None if verifier is None else IdentityGuard(verifier, only_here=self._only_here, tls=access.tls)
        )
        self._certificate = None if access.tls is None else access.tls.certificate
        self._token = access.current_token
        self._authenticator = Authenticator(token=access.current_token, certificates=access.certificates, command="")

    async def admit(self, connection: Connection, handler: BaseRouteHandler) -> None:
        """Authorize a request and attribute its tasks to the caller, or raise `Problem`.

        Without IAM, reads are open unless the route is marked `SECRET` or the cluster is closed.
        """
        await self._authorize(connection, handler)
        caller = caller_of(connection.scope)
        user = caller.name if caller else certificate_name(connection.scope)
        set_origin(Origin(user, str(connection.scope.get(VIA, "api"))))

    async def _authorize(self, connection: Connection, handler: BaseRouteHandler) -> None:
        if self._identities is not None:
            await self._identities.admit(connection, handler)
            return
        refuse_web_pages(connection, only_here=self._only_here)
        if OPEN.items() <= handler.opt.items():
            return
        if (roster := roster_of(self._certificate)).closed:
            if not roster.machine_of(client_certificate(connection.scope)):
                self._admit_by_token(connection)
        elif connection.scope.get("method") not in ("GET", "HEAD") or SECRET.items() <= handler.opt.items():
            self._authenticator.admit(
                authorization=connection.headers.get("authorization", ""),
                subject=certificate_name(connection.scope),
                origin=connection.headers.get("origin", ""),
                host=connection.headers.get("host", ""),
            )
        if requirement_of(handler).action in _ADMINISTRATIVE and not self._is_trusted_by_store(connection):
            hint = "run the command on a machine of the cluster without --api, or set iam = true for this server"
            raise Problem(FORBIDDEN, "this request needs an API server that uses IAM", hint=hint)

    def _is_trusted_by_store(self, connection: Connection) -> bool:
        """Return whether the store accepts the caller's certificate, or neither it nor this server needs one."""
        if (roster := roster_of(self._certificate)).closed:
            return bool(roster.machine_of(client_certificate(connection.scope)))
        if self._client_ca != self._store_ca:
            return False
        return bool(certificate_name(connection.scope)) if self._client_ca else not self._token()

    def _admit_by_token(self, connection: Connection) -> None:
        if not self._token():
            hint = "run the command on a machine of the cluster, or set iam = true for this server"
            raise Problem(UNAUTHENTICATED, "only the cluster's machines may use this server", hint=hint)
        Authenticator(token=self._token, certificates=False, command="").admit(
            authorization=connection.headers.get("authorization", ""), subject="", origin="", host=""
        )
