"""The console's exception handlers. Browsers get a page, and scripts and programs a problem document."""

from collections.abc import Callable
from typing import Any, Final
from urllib.parse import quote

from litestar import Response
from litestar.exceptions import HTTPException

from plasmacloud.base.problems import FORBIDDEN, UNAUTHENTICATED, Problem
from plasmacloud.client import ClientError
from plasmacloud.common.http_api.problems import (
    answer_defect,
    answer_http_exception,
    answer_problem,
    answer_store_problem,
    problem_of,
)
from plasmacloud.console.server.browser_sessions import ACCESS, WALL, cookies_of
from plasmacloud.console.server.responses import AnyRequest, html
from plasmacloud.console.web.session_pages import error_page

Handler = Callable[[AnyRequest, Any], Response[Any]]
_BEHIND_PROXY: Final = " Behind a reverse proxy, start the console with --public-url and --trusted-proxy."


def wants_page(request: AnyRequest) -> bool:
    """Return whether a request is a browser's navigation."""
    return "text/html" in request.headers.get("accept", "")


def sentence_of(problem: Problem) -> str:
    """Return a problem and its hint as text for a page."""
    return f"{problem}. {problem.hint[0].upper()}{problem.hint[1:]}" if problem.hint else str(problem)


def as_page(answer: Handler) -> Handler:
    """Wrap a handler that answers with a problem document, so that browsers get a page or the sign-in form."""

    def answer_browser(request: AnyRequest, error: Any) -> Response[Any]:
        document = answer(request, error)
        problem = problem_of(request.scope)
        if problem is None or not wants_page(request):
            return document
        if problem.kind is UNAUTHENTICATED and not request.url.path.startswith("/session"):
            query = request.scope["query_string"].decode("latin-1")
            to = quote(request.url.path) + (f"?{query}" if query else "") if request.method == "GET" else "/"
            return Response("", status_code=303, headers={"Location": f"/login?to={quote(to)}"})
        origin, host = request.headers.get("origin", ""), request.headers.get("host", "")
        text = sentence_of(problem) + (f".{_BEHIND_PROXY}" if origin and origin.partition("://")[2] != host else "")
        cookies = cookies_of(request.scope["headers"])
        signed_in = bool(cookies.get(ACCESS) or cookies.get(WALL))
        is_home = signed_in and request.url.path == "/" and problem.kind is FORBIDDEN
        text += ". Ask an administrator for a role in a project, and then reload this page." if is_home else ""
        return html(error_page(problem.kind.title, text, signed_in=signed_in, is_home=is_home), problem.kind.status)

    return answer_browser


answer_error: Final = as_page(answer_problem)
ERROR_PAGES: Final[dict[int | type[Exception], Handler]] = {
    Problem: answer_error,
    ClientError: as_page(answer_store_problem),
    HTTPException: as_page(answer_http_exception),
    Exception: as_page(answer_defect),
}
