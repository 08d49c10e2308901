"""The page of all HTTP routes, from the route tables of the applications."""

from collections.abc import Callable, Iterator
from unittest.mock import MagicMock, patch

from litestar import Litestar

from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.openapi import ACTION_OPT, NO_ACTION, operations_of
from plasmacloud.election.server import http_app as election
from plasmacloud.iam.api import app as identity
from plasmacloud.identity.decisions import NEEDED
from plasmacloud.operations.api import app as cloud

from .tables import prose, table

_INTRODUCTION = """\
# HTTP routes

These are all routes of PlasmaCloud's own APIs. Each server describes their parameters, bodies and errors at
`/schema/openapi.json`, from which you can generate a client. The last column has the [IAM
action](../cluster/users-and-projects.md) that a route needs, and the lowest role that includes it. A request with side
effects needs their actions too.
"""
_ACCESS = make_access(listen="127.0.0.1:1")
_ANY = MagicMock()
_APIS: dict[str, tuple[str, Callable[[], object]]] = {
    "VM API": (
        "`plasma vm serve` listens on port 7380. [VM HTTP API](vms.md#http-api) explains waiting, events and errors.",
        lambda: cloud.make_app(_ANY, _ANY, _ACCESS, _ANY),
    ),
    "IAM API": (
        "`plasma iam serve` listens on port 7370.",
        lambda: identity.make_app(_ANY, _ANY, _ANY, _ACCESS, _ANY),
    ),
    "Election API": (
        "Each election server has it. [Election API](election-api.md) explains the responses.",
        lambda: election.make_app(MagicMock(config=MagicMock(listen=_ACCESS.listen, token="")), _ANY),
    ),
}


def page() -> str:
    sections = (
        f"\n## {title}\n\n{about}\n\n{table(('request', 'purpose', 'needs'), _rows(_application(build)))}"
        for title, (about, build) in _APIS.items()
    )
    return _INTRODUCTION + "".join(sections)


def _application(build: Callable[[], object]) -> Litestar:
    """Return the application that ``build`` creates and wraps in middleware."""
    with patch.object(Litestar, "__init__", autospec=True, side_effect=Litestar.__init__) as created:
        build()
    application: Litestar = created.call_args.args[0]
    return application


def _rows(application: Litestar) -> Iterator[tuple[str, str, str]]:
    for method, path, handler in sorted(operations_of(application), key=lambda each: (each.path, each.method)):
        if handler.resolve_include_in_schema():
            yield f"{method} `{path}`", prose(handler.summary or ""), _needs(handler.opt.get(ACTION_OPT))


def _needs(action: str | None) -> str:
    if action in NEEDED:
        return f"`{action}` ({NEEDED[action]})"
    return "nothing" if action == NO_ACTION else "a login" if action else "`iam.change` (admin)"
