"""The authorisation guard for HTTP APIs. Each route declares its action, and the guard checks the caller.

A route that declares no action requires the global admin role.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from litestar.handlers import BaseRouteHandler
from litestar.types import Scope

from plasmacloud.base.files.machine_roster import MachineRoster, roster_of
from plasmacloud.base.logging import Logger
from plasmacloud.base.problems import FORBIDDEN, UNAUTHENTICATED, Problem, ProblemKind
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.authentication import client_certificate
from plasmacloud.common.http_api.cross_origin import Connection, refuse_web_pages
from plasmacloud.common.http_api.openapi import ACTION_OPT, NO_ACTION
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.actor import UNRESTRICTED, Actor
from plasmacloud.identity.certificate_callers import identify_certificate
from plasmacloud.identity.decisions import CREATE_CREDENTIAL, IN_PROJECTS, Decision
from plasmacloud.identity.projects import project_of, short_name
from plasmacloud.identity.records import DEFAULT_PROJECT, EVERYWHERE
from plasmacloud.identity.request_notes import current_notes, format_check, note_check
from plasmacloud.identity.secret_tokens import without_secrets
from plasmacloud.identity.verifier import RECENT_LOGIN_S, Caller, Stale, Suspended, Verifier

STALE: Final = ProblemKind("identities-stale", 503, "The IAM data has been unavailable for too long")
SUSPENDED: Final = ProblemKind("access-suspended", 503, "The access of the restored cluster has not been reviewed")
LOGIN_TOO_OLD: Final = ProblemKind("recent-login-required", 403, "This call needs a recent login")

INTERACTIVE_S: Final = 12 * 3600.0

_PROJECT: Final = "project"
_ANY_PROJECT: Final = "any_project"
_GRANTS: Final = "grants_access"
_PROVISIONS: Final = "provisions"
_UNLESS_CLOSED: Final = "open_unless_closed"
_UNNAMED: Final = "iam.change"
_CALLER: Final = "plasma.caller"
_ABOUT: Final = "plasma.about"
_ADMISSION: Final = "plasma.admission"
_GUARDED: Final = "plasma.guarded"


def needs(action: str, *, project: str = "") -> dict[str, Any]:
    """Return the route ``opt`` value that declares its action.

    The project is ``project`` if given, else the path parameter ``project``, else that of the full name in the path.
    """
    return {ACTION_OPT: action} | ({_PROJECT: project} if project else {})


def lists(action: str) -> dict[str, Any]:
    """Return the route ``opt`` value that admits callers who have the action in any project.

    The handler must check or filter the objects that it touches with `actor_of`.
    """
    return {ACTION_OPT: action, _ANY_PROJECT: True}


OPEN: Final = needs(NO_ACTION)
"""The route ``opt`` value that allows unauthenticated callers."""
IDENTIFIED: Final = needs("identified")
"""The route ``opt`` value that allows any caller with a valid token."""
GRANTS_ACCESS: Final = {_GRANTS: True}
"""An additional route ``opt`` value for routes that create credentials or permissions; see `require_lasting`."""
PROVISIONS: Final = GRANTS_ACCESS | {_PROVISIONS: True}
"""Like `GRANTS_ACCESS`, but admits API tokens that expire. The handler calls `require_lasting` for strong grants."""
OPEN_UNLESS_CLOSED: Final = {_UNLESS_CLOSED: True}
"""An additional route ``opt`` value that waives the route's action, except in a closed cluster."""


class Requirement(NamedTuple):
    """What a route has declared. An empty ``action`` means that the route has declared nothing."""

    action: str
    project: str
    any_project: bool
    grants_access: bool


def requirement_of(handler: BaseRouteHandler) -> Requirement:
    """Return what a route requires of its callers."""
    opt = handler.opt
    return Requirement(opt.get(ACTION_OPT, ""), opt.get(_PROJECT, ""), _ANY_PROJECT in opt, _GRANTS in opt)


def resource_of(action: str, full_name: str) -> tuple[str, str]:
    """Return the project and the name within it that an action on ``full_name`` is judged by.

    Without a name, VM actions are judged by the default project, as before there were others, and the rest globally.
    """
    if action.startswith(IN_PROJECTS) and (full_name or action.startswith("vm.")):
        return project_of(full_name), short_name(full_name)
    return EVERYWHERE, full_name


class _Admission(NamedTuple):
    """An admitted request. ``judge`` repeats the decision with the current records and a grace period."""

    verifier: Verifier
    judge: Callable[[float], Caller]


class IdentityGuard:
    """A route guard that authenticates and authorises callers.

    ``project_of`` replaces the rule that finds a request's project. ``only_here`` means that the server listens on
    loopback. In a closed cluster, to which the server's ``tls`` files may belong, a client certificate also identifies
    a machine or a person.
    """

    def __init__(
        self,
        verifier: Verifier,
        project_of: Callable[[str, Connection], str] | None = None,
        *,
        only_here: bool,
        tls: TlsFiles | None = None,
    ) -> None:
        self._certificate = None if tls is None else tls.certificate
        self._only_here = only_here
        self._verifier = verifier
        self._project_of = project_of

    async def admit(self, connection: Connection, handler: BaseRouteHandler) -> None:
        """Admit a request or raise `Problem`."""
        state = connection.scope["state"]
        state[_GUARDED] = True
        refuse_web_pages(connection, only_here=self._only_here)
        required = requirement_of(handler)
        action = required.action or _UNNAMED
        roster, waived = self._roster(), _UNLESS_CLOSED in handler.opt
        if connection.scope["path"].split("/")[:2] == ["", "schema"]:
            action, waived = IDENTIFIED[ACTION_OPT], True
        if action == OPEN[ACTION_OPT] or (waived and not roster.closed):
            return

        certificate, authorization = client_certificate(connection.scope), connection.headers.get("authorization", "")
        project, name = self._resource(action, required, connection)
        if action != IDENTIFIED[ACTION_OPT]:
            state[_ABOUT] = format_check(action, project, name)
            if not required.any_project:  # Otherwise, only the handler knows the object.
                note_check(action, project, name)

        def judge(grace_s: float) -> Caller:
            caller = self._identify(authorization, certificate, grace_s)
            state[_CALLER] = caller  # set before deciding, so that a refusal is attributed too
            if action != IDENTIFIED[ACTION_OPT]:
                decision = self._verifier.decide(caller, action, project, name)
                if not (decision.allowed or (required.any_project and self._may_somewhere(caller, action))):
                    raise Problem(FORBIDDEN, decision.why)
            return caller

        by_api_token = judge(0.0).by_api_token
        state[_ADMISSION] = _Admission(self._verifier, judge)
        if required.grants_access and not (by_api_token and _PROVISIONS in handler.opt):
            require_lasting(connection.scope)
        if (on_admission := current_notes().on_admission) is not None:
            await on_admission(action)

    def _roster(self) -> MachineRoster:
        return roster_of(self._certificate)

    def _resource(self, action: str, required: Requirement, connection: Connection) -> tuple[str, str]:
        name = str(connection.path_params.get("name", ""))
        if self._project_of is not None:
            return self._project_of(action, connection), name
        project = required.project or str(connection.path_params.get("project", ""))
        return (project, name) if project else resource_of(action, name)

    def _may_somewhere(self, caller: Caller, action: str) -> bool:
        projects = (DEFAULT_PROJECT, *self._verifier.directory.projects)
        return any(self._verifier.decide(caller, action, project).allowed for project in projects)

    def _identify(self, authorization: str, certificate: bytes | None, grace_s: float) -> Caller:
        scheme, _, token = authorization.partition(" ")
        try:
            if scheme.lower() == "bearer" and token:
                return self._verifier.identify(token.strip(), certificate, grace_s=grace_s)
            if certificate and not authorization and (roster := self._roster()).closed:
                if machine := roster.machine_of(certificate):
                    return Caller(name=f"machine:{machine}", token_id="certificate", root=True)
                return identify_certificate(self._verifier, certificate)
        except TokenRefused as refused:
            raise Problem(UNAUTHENTICATED, str(refused), hint=refused.hint or "plasma login NAME") from None
        except Stale as stale:
            raise Problem(SUSPENDED if isinstance(stale, Suspended) else STALE, str(stale), hint=stale.hint) from None
        hint = "send the header 'Authorization: Bearer TOKEN'; `plasma token show` prints one"
        raise Problem(UNAUTHENTICATED, "authentication required", hint=hint)


def _admission_of(scope: Scope) -> _Admission | None:
    admission: _Admission | None = scope["state"].get(_ADMISSION)
    return admission


def actor_for(verifier: Verifier, caller: Caller) -> Actor:
    """Return the permissions of a caller who was authenticated without the guard."""
    return Actor(caller.name) if caller.root else Actor.of(caller.name, lambda: verifier.directory)


def actor_of(scope: Scope) -> Actor:
    """Return the permissions of an admitted request's caller. On a server without IAM they are unrestricted."""
    admission, caller = _admission_of(scope), caller_of(scope)
    if admission is not None and caller is not None:
        return actor_for(admission.verifier, caller)
    if scope["state"].get(_GUARDED):  # an open route, or an error page after a refusal
        return Actor("", lambda *_: Decision(allowed=False, why="authentication required"))
    return UNRESTRICTED


def require(scope: Scope, action: str, name: str) -> None:
    """Raise `Problem` unless the caller may also do this to the full name, as a side effect of the route's action.

    A server without IAM has no permissions to check.
    """
    note_check(action, *resource_of(action, name))
    if (admission := _admission_of(scope)) is not None:
        decision = admission.verifier.decide(admission.judge(0.0), action, *resource_of(action, name))
        if not decision.allowed:
            raise Problem(FORBIDDEN, f"this request also needs {action} for {name}, but {decision.why}")


def require_no_gain(scope: Scope, old_name: str, new_name: str) -> None:
    """Raise `Problem` if renaming a VM would free it from a policy that restricts the caller."""
    for action in actor_of(scope).gained_actions(old_name, new_name):
        require(scope, action, old_name)


def require_lasting(scope: Scope) -> None:
    """Raise `Problem` if the request's credential is too short-lived to create credentials or permissions."""
    admission, caller = _admission_of(scope), caller_of(scope)
    if admission is None or caller is None or admission.verifier.may_grant(caller):
        return
    if caller.by_api_token or caller.certified:
        hint = f"use `plasma login`, or have a policy permit {CREATE_CREDENTIAL} for {caller.name}"
        problem = f"a token that expires needs the permission {CREATE_CREDENTIAL} to grant this lasting access"
        raise Problem(FORBIDDEN, problem, hint=hint)
    minutes = round(RECENT_LOGIN_S / 60)
    hint = f"log in again with `plasma login {caller.name}`, or sign out of the console and sign in again"
    raise Problem(LOGIN_TOO_OLD, f"granting access needs a login from the last {minutes} minutes", hint=hint)


def caller_of(scope: Scope) -> Caller | None:
    """Return the authenticated caller of a request, or None."""
    caller = scope["state"].get(_CALLER)
    assert caller is None or isinstance(caller, Caller)
    return caller


def about_of(scope: Scope) -> str:
    """Return a request's action and resource in the form of `plasma iam can`, or an empty string."""
    return str(scope["state"].get(_ABOUT, ""))


def still_admitted(scope: Scope, *, interactive: bool = False) -> bool:
    """Return whether the request would still be authorised, for long-running responses.

    An ``interactive`` connection, such as a console, cannot be reopened unnoticed. It survives the expiry of a login's
    access token by `INTERACTIVE_S`, but not its revocation or the loss of a permission.
    """
    admission = _admission_of(scope)
    try:
        return admission is None or admission.judge(INTERACTIVE_S if interactive else 0.0) is not None
    except Problem:
        return False


def log_request(log: Logger, method: str, scope: Scope, status: int, took_s: float) -> None:
    """Log a request with its user and token ID, never the token. Successful reads are logged at debug level."""
    say = log.info if method not in ("GET", "HEAD") or status >= 500 else log.debug
    caller = caller_of(scope)
    who = {} if caller is None else {"user": caller.name, "token_id": caller.token_id}
    facts = {"method": method, "path": without_secrets(scope["path"]), "status": status, "ms": round(took_s * 1000)}
    say("request", **facts, **who, request_id=scope["state"]["request_id"])
