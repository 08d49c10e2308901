"""The authorisation guard for HTTP APIs. Each route declares its action, and the guard checks the caller.

A route that declares no action requires the global admin role.
"""

from collections.abc import Callable
from typing import Any, Final

from litestar.handlers import BaseRouteHandler
from litestar.types import Scope

from plasmacloud.base.logging import Logger
from plasmacloud.common.authorization.access_tokens import TokenRefused
from plasmacloud.common.authorization.secret_tokens import without_secrets
from plasmacloud.common.authorization.verifier import Caller, Stale, Verifier
from plasmacloud.common.http_api.authentication import client_certificate
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages
from plasmacloud.common.http_api.problems import FORBIDDEN, UNAUTHENTICATED, Problem, ProblemKind

STALE: Final = ProblemKind("identities-stale", 503, "The IAM data has been unavailable for too long")

_ACTION: Final = "action"
_UNNAMED: Final = "iam.change"
_CALLER: Final = "plasma.caller"
_ABOUT: Final = "plasma.about"
_JUDGE: Final = "plasma.judge"
_REQUIRE: Final = "plasma.require"


def needs(action: str) -> dict[str, Any]:
    """Return the route ``opt`` value that declares its action."""
    return {_ACTION: action}


OPEN: Final = needs("open")
"""The route ``opt`` value that allows unauthenticated callers."""
IDENTIFIED: Final = needs("identified")
"""The route ``opt`` value that allows any caller with a valid token."""


class IdentityGuard:
    """A route guard that authenticates and authorises callers.

    ``project_of`` returns the project that a request acts on. ``only_here`` means that the server listens on loopback.
    """

    def __init__(self, verifier: Verifier, project_of: Callable[[str, Connection], str], *, only_here: bool) -> None:
        self._only_here = only_here
        self._verifier = verifier
        self._project_of = project_of

    async def admit(self, connection: Connection, handler: BaseRouteHandler) -> None:
        """Admit a request or raise `Problem`.

        It is async only so that it runs on the event loop of the store mirror.
        """
        refuse_web_pages(connection, only_here=self._only_here)
        action = handler.opt.get(_ACTION, _UNNAMED)
        if action == OPEN[_ACTION] or connection.scope["path"].startswith("/schema"):
            return

        state = connection.scope["state"]
        project, name = self._project_of(action, connection), str(connection.path_params.get("name", ""))
        if action != IDENTIFIED[_ACTION]:
            state[_ABOUT] = f"{action} {project}" + (f"/{name}" if name else "")

        def judge() -> Caller:
            caller = self._identify(connection.headers.get("authorization", ""), client_certificate(connection.scope))
            state[_CALLER] = caller  # set before deciding, so that a refusal is attributed too
            if action != IDENTIFIED[_ACTION]:
                decision = self._verifier.decide(caller, action, project, name)
                if not decision.allowed:
                    raise Problem(FORBIDDEN, decision.why)
            return caller

        def require_also(effect: str, of: str) -> None:
            decision = self._verifier.decide(judge(), effect, self._project_of(effect, connection), of)
            if not decision.allowed:
                raise Problem(FORBIDDEN, f"this request also needs {effect} for {of}, but {decision.why}")

        judge()
        state[_JUDGE], state[_REQUIRE] = judge, require_also

    def _identify(self, authorization: str, certificate: bytes | None) -> Caller:
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer" or not token:
            hint = "send the header 'Authorization: Bearer TOKEN'; `plasma token show` prints one"
            raise Problem(UNAUTHENTICATED, "authentication required", hint=hint)
        try:
            return self._verifier.identify(token.strip(), certificate)
        except TokenRefused as refused:
            raise Problem(UNAUTHENTICATED, str(refused), hint=refused.hint or "plasma login NAME") from None
        except Stale as stale:
            raise Problem(STALE, str(stale)) from None


def require(scope: Scope, action: str, name: str) -> None:
    """Raise `Problem` unless the caller may also do this, as a side effect of the route's own action.

    A server without IAM has no permissions to check.
    """
    if (check := scope["state"].get(_REQUIRE)) is not None:
        check(action, name)


def caller_of(scope: Scope) -> Caller | None:
    """Return the authenticated caller of a request, or None."""
    caller = scope["state"].get(_CALLER)
    assert caller is None or isinstance(caller, Caller)
    return caller


def about_of(scope: Scope) -> str:
    """Return a request's action and resource in the form of `plasma iam can`, or an empty string."""
    return str(scope["state"].get(_ABOUT, ""))


def still_admitted(scope: Scope) -> bool:
    """Return whether the request would still be authorised, for long-running responses."""
    judge = scope["state"].get(_JUDGE)
    try:
        return judge is None or judge() is not None
    except Problem:
        return False


def log_request(log: Logger, method: str, scope: Scope, status: int, took_s: float) -> None:
    """Log a request with its user and token ID, never the token. Successful reads are logged at debug level."""
    say = log.info if method not in ("GET", "HEAD") or status >= 500 else log.debug
    caller = caller_of(scope)
    who = {} if caller is None else {"user": caller.name, "token_id": caller.token_id}
    facts = {"method": method, "path": without_secrets(scope["path"]), "status": status, "ms": round(took_s * 1000)}
    say("request", **facts, **who, request_id=scope["state"]["request_id"])
