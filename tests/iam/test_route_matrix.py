"""Every route of every API against every role. The cases come from the route tables, so no route can be left out.

This module runs the guards alone. `test_api_contract` checks what the handlers behind them reveal and change.
"""

import contextvars
import re
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
from litestar import Litestar, Request
from realm import NOW_S, Installation
from route_tables import MAKERS, applications, operations

import plasmacloud
from plasmacloud.base.problems import Problem
from plasmacloud.common.http_api.authentication import CLIENT_CERTIFICATE_SCOPE_KEY
from plasmacloud.common.http_api.guard import actor_of, require_no_gain, requirement_of, still_admitted
from plasmacloud.common.http_api.openapi import Operation
from plasmacloud.identity import records, secret_tokens
from plasmacloud.identity.access_tokens import confirm
from plasmacloud.identity.decisions import NEEDED
from plasmacloud.identity.records import ApiToken, Policy, Project, Role, User
from support.permissions import denied

PEOPLE = {
    f"{role}-{place.replace('*', 'all')}": (role, place) for role in Role for place in ("shop", "blog", "default", "*")
}
RANK = {role: rank for rank, role in enumerate(Role)}

OPEN = {
    "api": r"GET /(livez|readyz)|\w+ /v1/site/peer.*",  # The latter check the other site's token themselves.
    "iam": r"GET /(livez|readyz|\.well-known/jwks\.json)|POST /v1/(token|logout|providers/\{name\}/[a-z-]+)",
    "console": r"GET /(login|wall|assets/.*|session/(callback|provider/.*))|POST /session(/(link|renew|wall|end))?",
    "election": r"GET /(livez|readyz|v1/health/[a-z-]+|v1/ha/status)",
}
"""The only routes that may work without credentials."""
ANY_USER = {
    "api": r"",
    "iam": r"\w+ /v1/(whoami|decision|servers|logout-everywhere|api-tokens.*|second-factor.*|users/\{name\}/password)",
    "console": r"\w+ /(account.*|forms/.*|iam/.*)",
    "election": r"",
}
"""The only routes that may work without a role."""
REVOKING = r"DELETE /v1/((users|projects|providers)/[^/]+|bindings/.*)|P\w+ /v1/projects/.*|.*/(disable|replace)"
"""The administrative routes of IAM that give nobody more access."""
READING_POSTS = r"POST /v1/vm-checks"


@pytest.fixture(scope="module")
def here() -> Installation:
    here = Installation()
    here.write({records.PROJECTS + name: Project(name=name) for name in ("default", "shop", "blog")})
    here.write({records.USERS + name: User(name=name, epoch="e1") for name in (*PEOPLE, "no-role")})
    for name, (role, place) in PEOPLE.items():
        here.give(name, place, role)
    return here


@pytest.fixture(scope="module")
def apps(here: Installation) -> dict[str, Litestar]:
    return applications(here.verifier)


def line(operation: Operation) -> str:
    return f"{operation.method} {operation.path}"


def admit(operation: Operation, token: str, certificate: bytes | None = None) -> tuple[int, Any]:
    """Run a route's guards for an object of the project shop. Return 200 or the refusal's status, and the scope."""
    values = defaultdict(lambda: "x", name="web@shop", project="shop")
    path = operation.path.format_map(values)
    headers = [(b"host", b"127.0.0.1"), *([(b"authorization", f"Bearer {token}".encode())] if token else [])]
    parameters = {name: values[name] for name in re.findall(r"\{(\w+)\}", operation.path)}
    scope: Any = {"type": "http", "method": operation.method, "path": path, "headers": headers, "state": {}}
    scope |= {"path_params": parameters, "extensions": {CLIENT_CERTIFICATE_SCOPE_KEY: certificate}}
    try:
        # The guard sets context variables, which must not reach later tests.
        contextvars.copy_context().run(operation.handler.authorize_connection(Request(scope)).send, None)
    except Problem as problem:
        return problem.kind.status, scope
    except StopIteration:
        return 200, scope
    raise AssertionError("a guard must not wait, because it has to work while the store is away")


def expected(app: str, operation: Operation, role: Role, place: str) -> bool:
    """A second, plain statement of the rules."""
    required = requirement_of(operation.handler)
    if required.action in ("open", "identified"):
        return True
    if RANK[role] < RANK[NEEDED[required.action]]:
        return False
    if place == "*" or required.any_project:
        return True
    if app == "election" or required.project:
        return place == required.project
    owned = required.action.split(".")[0] in ("vm", "image", "network", "backup")
    if "{project}" in operation.path or (owned and "{name}" in operation.path):
        return place == "shop"
    return place == "default" and required.action.startswith("vm.")


def test_every_application_is_covered() -> None:
    source = Path(plasmacloud.__file__).parent
    builders = {
        str(file.relative_to(source)) for file in source.rglob("*.py") if "= make_application(" in file.read_text()
    }
    with_roles = {"vmc/api/app.py", "iam/api/app.py", "console/server/app.py", "election/server/http_app.py"}
    assert builders == with_roles | {"cluster/machine_api.py"}, "add the new API to route_tables.py"


@pytest.mark.parametrize("app", MAKERS)
def test_every_route_declares_what_it_needs(apps: dict[str, Litestar], app: str) -> None:
    wrong = []
    for operation in operations(apps[app]):
        required, changes = requirement_of(operation.handler), operation.method not in ("GET", "HEAD")
        if required.action in ("open", "identified"):
            fine = bool(re.fullmatch((OPEN if required.action == "open" else ANY_USER)[app], line(operation)))
        elif required.action not in NEEDED:
            fine = False
        elif changes and NEEDED[required.action] is Role.VIEWER:
            fine = required.any_project or bool(re.fullmatch(READING_POSTS, line(operation)))
        else:
            grants = (
                (app == "iam" or operation.path.startswith(("/v1/s3", "/v1/flaredb")))
                and changes
                and not re.fullmatch(REVOKING, line(operation))
            )
            fine = required.grants_access or not grants
        wrong += [] if fine else [f"{line(operation)}: {required}"]
    assert not wrong


@pytest.mark.parametrize("app", MAKERS)
def test_every_route_admits_exactly_the_roles_that_have_its_permission(
    here: Installation, apps: dict[str, Litestar], app: str
) -> None:
    tokens = {name: here.token(sub=name) for name in (*PEOPLE, "no-role")}
    wrong = []
    for operation in operations(apps[app]):
        action = requirement_of(operation.handler).action
        is_open = action == "open" or (app, operation.path) == ("iam", "/metrics")  # until the cluster is closed
        cases = {"": 200 if is_open else 401, "no-role": 200 if is_open or action == "identified" else 403}
        cases |= {name: 200 if is_open or expected(app, operation, *has) else 403 for name, has in PEOPLE.items()}
        for name, status in cases.items():
            if (found := admit(operation, tokens.get(name, ""))[0]) != status:
                wrong.append(f"{line(operation)} as {name or 'anonymous'}: {found} instead of {status}")
    assert not wrong


@pytest.mark.parametrize("app", MAKERS)
def test_every_route_is_refused_to_a_user_who_lacks_only_its_permission(here, apps, app):
    table = tomllib.loads(Path(__file__).with_name("route_permissions.toml").read_text())[app]
    needs = {route: permission for permission, routes in table.items() for route in routes}
    guarded = {line(it): it for it in operations(apps[app]) if requirement_of(it.handler).action in NEEDED}
    assert guarded.keys() == needs.keys(), "add the new route to route_permissions.toml"
    token = here.token(sub="admin-all")
    for route, operation in guarded.items():
        action, _, scope = needs[route].partition(" in ")
        required = requirement_of(operation.handler)
        assert required.any_project == (scope == "any project"), route
        assert (required.project == "*") == (scope == "all projects"), route
        is_open = (app, route) == ("iam", "GET /metrics")  # until the cluster is closed
        with denied(f"{action} *"):
            assert admit(operation, token)[0] == (200 if is_open else 403), route


def test_only_lasting_credentials_grant_access(here: Installation, apps: dict[str, Litestar]) -> None:
    def api_token(expires_s: float) -> str:
        token = secret_tokens.make_token(secret_tokens.API)
        record = ApiToken(id=token.id, user="admin-all", digest=token.digest, expires_s=expires_s)
        here.write({records.API_TOKENS + token.id: record})
        return str(token)

    lasting = [here.token(sub="admin-all", auth_time=int(NOW_S) - 3600), api_token(0)]
    bound = here.token(sub="admin-all", cnf={"x5t#S256": confirm(b"DER").thumbprint})
    short = [here.token(sub="admin-all", auth_time=int(NOW_S) - 3601), api_token(NOW_S + 600), bound]
    routes = [each for app in apps.values() for each in operations(app)]
    granting = [each for each in routes if requirement_of(each.handler).grants_access]
    assert len(granting) >= 10
    assert {admit(each, token)[0] for each in routes for token in lasting} == {200}
    provisioning = [each for each in granting if "provisions" in each.handler.opt]
    assert {each.handler.handler_name for each in provisioning} == {
        "add_user",
        "bind",
        *(f"{verb}_group" for verb in ("create", "patch", "put")),
    }
    for token in short:
        admitted = provisioning if token.startswith(secret_tokens.API) else []
        refused = [each for each in routes if admit(each, token, b"DER")[0] != 200]
        assert refused == [each for each in granting if each not in admitted]

    text = 'permit(principal == User::"admin-all", action == Action::"credential.create", resource);'
    here.write({records.POLICIES + "may": Policy(name="may", text=text)})
    assert {admit(each, token, b"DER")[0] for each in granting for token in short} == {200}
    here.write({records.POLICIES + "may": None})


def test_an_open_route_has_no_permissions(apps: dict[str, Litestar]) -> None:
    (livez,) = (each for each in operations(apps["api"]) if each.path == "/livez")
    assert not actor_of(admit(livez, "")[1]).may("vm.read", "web")


def test_a_console_outlives_its_access_token_but_not_the_account() -> None:
    here = Installation()
    (route,) = (each for each in operations(applications(here.verifier)["api"]) if line(each).endswith("}/console"))
    status, scope = admit(route, here.token())
    assert status == 200

    def after(seconds: float) -> tuple[bool, bool]:
        here.now_s = NOW_S + seconds
        here.write({records.SERVED: records.Served(at_s=here.now_s)})
        return still_admitted(scope), still_admitted(scope, interactive=True)

    assert [after(599), after(601), after(13 * 3600)] == [(True, True), (False, True), (False, False)]
    here.write({records.USERS + "ann": User(name="ann", epoch="e2")})
    assert after(601) == (False, False)


def test_a_rename_is_refused_only_if_it_lifts_a_restriction(here, apps):
    (route,) = (each for each in operations(apps["api"]) if each.path.endswith("/rename"))
    _, scope = admit(route, here.token(sub="admin-shop"))
    with denied("vm.console *"):
        require_no_gain(scope, "web@shop", "new@shop")
    with denied("vm.console web@shop"), pytest.raises(Problem, match=r"vm\.console"):
        require_no_gain(scope, "web@shop", "new@shop")
