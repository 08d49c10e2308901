"""HTML responses, with the security headers that every page of the console carries."""

from typing import Any, Final

from litestar import Request, Response

from plasmacloud.console.web.layout import POLICY

HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_HTML: Final = "text/html"
AnyRequest = Request[Any, Any, Any]


def html(text: str, status: int = 200, headers: dict[str, str] | None = None) -> Response[str]:
    """Return an HTML response."""
    return Response(text, status_code=status, media_type=_HTML, headers={**HEADERS, **(headers or {})})
