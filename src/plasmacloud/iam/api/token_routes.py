"""Routes for logins, API tokens, the caller's identity and the public signing keys."""

import time
from typing import Any, Final

from litestar import Request, Response, delete, get, post
from litestar.types import Scope

from plasmacloud.base.files.machine_roster import roster_of
from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, UNAUTHENTICATED, Problem
from plasmacloud.client import Client
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.authentication import client_certificate
from plasmacloud.common.http_api.guard import IDENTIFIED, OPEN, needs, require_lasting
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.iam import plans
from plasmacloud.iam.api.bodies import ApiTokenAnswer, LogoutRequest, NewApiToken, TokenRequest, WhoAmI
from plasmacloud.iam.api.problems import BUSY, CODE_REQUIRED, TOO_MANY_CODES, WRONG_CODE
from plasmacloud.iam.certificates import read_holder
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.plans import LoginRefused
from plasmacloud.iam.sessions import SESSION_S, BoundToken, Sessions, Tokens
from plasmacloud.iam.signing import replace
from plasmacloud.identity import secret_tokens
from plasmacloud.identity.access_tokens import TokenRefused, as_jwk
from plasmacloud.identity.certificate_callers import user_of
from plasmacloud.identity.decisions import roles_of
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import EVERYWHERE, ApiToken, Role, user_name
from plasmacloud.identity.verifier import Caller, Verifier, decide_for

_KEYS_HOLD_S = 600

_DEFAULT_LIFETIME_S: Final = 90 * 86_400.0


@post(
    "/v1/token",
    status_code=200,
    summary="Log in or refresh tokens",
    responses=refusals(UNAUTHENTICATED, CODE_REQUIRED, WRONG_CODE, CONFLICT, TOO_MANY_CODES, BUSY, STORE),
    opt=OPEN,
    tags=["tokens"],
)
async def make_tokens(
    data: TokenRequest, sessions: Sessions, request: Request[Any, Any, Any], access: Access, client: Client
) -> Response[Tokens | BoundToken]:
    """Issue tokens. A refresh token is single-use, and the response has the next. Bound tokens have none."""
    certificate, own = client_certificate(request.scope), None if access.tls is None else access.tls.certificate
    if data.grant_type == "certificate" and certificate and roster_of(own).closed:
        try:
            user_of(await read_now(client), certificate)
        except TokenRefused as refused:
            raise LoginRefused(str(refused), hint=refused.hint) from None
    return Response(await _make_tokens(data, sessions, request), headers={"Cache-Control": "no-store"})


async def _make_tokens(data: TokenRequest, sessions: Sessions, request: Request[Any, Any, Any]) -> Tokens | BoundToken:
    match data.grant_type:
        case "refresh_token":
            return await sessions.refresh(data.refresh_token)
        case "password":
            return await sessions.log_in(user_name(data.username), data.password, data.code)
        case "sign_in_link":
            return await sessions.log_in_by_link(data.link)
    certificate = client_certificate(request.scope)
    holder = read_holder(certificate, time.time())
    if data.grant_type == "certificate":
        if holder.machine:
            hint = "issue a user certificate with `plasma pki issue NAME --client`"
            raise LoginRefused(
                f"the certificate of {holder.user!r} is a server certificate and cannot log in", hint=hint
            )
        return await sessions.begin(holder.user, min(holder.lasts_s, SESSION_S))
    return await sessions.make_bound_token(holder.user, certificate or b"")


@post("/v1/logout", status_code=204, summary="End a login", responses=refusals(STORE), opt=OPEN, tags=["tokens"])
async def log_out(data: LogoutRequest, sessions: Sessions) -> None:
    """End a session. All services reject its access tokens within a second."""
    await sessions.log_out(data.refresh_token)


@post(
    "/v1/logout-everywhere",
    status_code=204,
    summary="End all logins of the caller",
    responses=refusals(UNAUTHENTICATED, CONFLICT, STORE),
    opt=IDENTIFIED,
    tags=["tokens"],
)
async def log_out_everywhere(caller: Caller, client: Client) -> None:
    """End all of the caller's sessions on all machines within a second. API tokens stay valid."""
    await change(
        client, caller.name, f"end all logins of {caller.name}", lambda now: plans.end_logins(now, caller.name)
    )


@get(
    "/.well-known/jwks.json",
    summary="List the public signing keys",
    opt=OPEN,
    sync_to_thread=False,
    tags=["tokens"],
)
def list_keys(verifier: Verifier) -> Response[dict[str, Any]]:
    """Return the JSON Web Key Set (RFC 7517), including keys that will be used for signing later."""
    keys = [as_jwk(key) for key in verifier.directory.keys.values()]
    return Response({"keys": keys}, headers={"Cache-Control": f"max-age={_KEYS_HOLD_S}"})


@post(
    "/v1/keys/replace",
    status_code=204,
    summary="Replace the signing keys",
    responses=refusals(UNAUTHENTICATED, FORBIDDEN, STORE),
    opt=needs("iam.change"),
    tags=["tokens"],
)
async def replace_keys(caller: Caller, client: Client) -> None:
    """Replace possibly compromised keys. All access tokens become invalid at once, but sessions can refresh them."""
    await change(client, caller.name, "replace keys", lambda now: replace(now.keys, time.time()))


@get(
    "/v1/whoami",
    summary="Get the caller's identity",
    responses=refusals(UNAUTHENTICATED),
    opt=IDENTIFIED,
    sync_to_thread=False,
    tags=["tokens"],
)
def who_am_i(caller: Caller, verifier: Verifier) -> WhoAmI:
    """Return the caller's name, groups and roles, including roles from groups."""
    directory = verifier.directory
    roles = {EVERYWHERE: Role.ADMIN} if caller.root else roles_of(directory, caller.name)
    return WhoAmI(name=caller.name, groups=[*directory.groups_of(caller.name)], roles=roles)


@get(
    "/v1/api-tokens",
    summary="List API tokens",
    responses=refusals(UNAUTHENTICATED, STORE),
    opt=IDENTIFIED,
    tags=["tokens"],
)
async def list_api_tokens(caller: Caller, client: Client) -> list[ApiTokenAnswer]:
    """Return the caller's API tokens, or all tokens for an administrator."""
    directory = await read_now(client)
    everybody = _is_administrator(directory, caller)
    return [_answer(token) for token in directory.api_tokens.values() if everybody or token.user == caller.name]


@post(
    "/v1/api-tokens",
    status_code=201,
    summary="Create an API token",
    responses=refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, STORE),
    opt=IDENTIFIED,
    tags=["tokens"],
)
async def make_api_token(
    data: NewApiToken, caller: Caller, client: Client, verifier: Verifier, scope: Scope
) -> Response[ApiTokenAnswer]:
    """Create an API token with the permissions of its user. The secret is returned only in this response.

    A token that is created with an expiring API token ends with it. A certificate-bound token cannot create any, nor
    can a login that is more than an hour old. A policy that permits ``credential.create`` lifts these limits.
    """
    user = user_name(data.user) or caller.name
    limited = not verifier.may_grant(caller)
    if limited and caller.certified:
        hint = "an administrator can create one: plasma token create --user NAME"
        raise Problem(FORBIDDEN, "a certificate-bound token cannot create a token that works without it", hint=hint)
    if not caller.by_api_token:
        require_lasting(scope)
    lifetime_s = _DEFAULT_LIFETIME_S if data.lifetime_s is None else data.lifetime_s
    made = secret_tokens.make_token(secret_tokens.API)
    now_s = time.time()
    expires_s = now_s + lifetime_s if lifetime_s else 0.0
    if data.lifetime_s is None and limited and caller.by_api_token:
        expires_s = min(expires_s, caller.expires_s)
    asked = ApiToken(
        id=made.id,
        user=user,
        digest=made.digest,
        description=data.description[:200],
        created_s=now_s,
        expires_s=expires_s,
    )

    record = asked

    def plan(directory: Directory) -> plans.Plan:
        nonlocal record
        _check_own(directory, caller, user)
        if caller.by_api_token and (limited or not caller.temporary):
            record = plans.derive_api_token(directory, asked, caller.token_id)
        return plans.add_api_token(directory, record)

    await change(client, caller.name, f"make API token {made.id} of {user}", plan)
    return Response(_answer(record, str(made)), headers={"Cache-Control": "no-store"})


@delete(
    "/v1/api-tokens/{token_id:str}",
    summary="Revoke an API token",
    responses=refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, STORE),
    opt=IDENTIFIED,
    tags=["tokens"],
)
async def revoke_api_token(token_id: str, caller: Caller, client: Client) -> None:
    """Revoke an API token. All services reject it within a second."""

    def plan(directory: Directory) -> plans.Plan:
        token = directory.api_tokens.get(token_id)
        if token is not None:
            _check_own(directory, caller, token.user)
        return plans.revoke_api_token(directory, token_id)

    await change(client, caller.name, f"revoke API token {token_id}", plan)


def _is_administrator(directory: Directory, caller: Caller) -> bool:
    return decide_for(directory, caller, "iam.change", EVERYWHERE).allowed


def _check_own(directory: Directory, caller: Caller, user: str) -> None:
    if user != caller.name and not _is_administrator(directory, caller):
        raise Problem(FORBIDDEN, f"only {user} and global administrators may manage this user's tokens")


def _answer(token: ApiToken, text: str | None = None) -> ApiTokenAnswer:
    return ApiTokenAnswer(
        id=token.id,
        user=token.user,
        description=token.description,
        created_s=token.created_s,
        expires_s=token.expires_s,
        token=text,
    )
