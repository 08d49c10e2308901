"""Builds a control API from its routes, with problem documents, an OpenAPI document and a limit on body size."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from litestar import Litestar
from litestar.di import Provide
from litestar.exceptions import HTTPException
from litestar.handlers import HTTPRouteHandler
from litestar.openapi.config import OpenAPIConfig
from litestar.types import ControllerRouterHandler, Guard, Method

from plasmacloud import __version__
from plasmacloud.base.problems import Problem
from plasmacloud.base.validation import InvalidValue
from plasmacloud.common.http_api.openapi import ExactJson, ExactYaml
from plasmacloud.common.http_api.problems import answer_defect, answer_http_exception, answer_problem, invalid_problem


def make_application(
    *,
    title: str,
    description: str,
    routes: Sequence[ControllerRouterHandler],
    values: Mapping[str, object],
    max_body_bytes: int,
    providers: Mapping[str, Callable[..., object]] | None = None,
    guards: Sequence[Guard] = (),
    before_request: Callable[[Any], Awaitable[None]] | None = None,
    refusals: Mapping[int | type[Exception], Callable[..., Any]] | None = None,
    operation_id: Callable[[HTTPRouteHandler, Method, list[Any]], str] | None = None,
) -> Litestar:
    """Build the application. It serves its OpenAPI document at ``/schema/openapi.json``.

    Route handlers receive ``values`` by parameter name, and ``providers`` compute such a value for each request.
    ``refusals`` maps the service's errors to exception handlers. Without ``operation_id``, operations are named after
    their paths. ``before_request`` runs once the guards have admitted a request.
    """
    document = OpenAPIConfig(
        title=title,
        version=__version__,
        description=description,
        path="/schema",
        use_handler_docstrings=True,
        render_plugins=[ExactJson(path="/openapi.json"), ExactYaml(path="/openapi.yaml")],
    )
    if operation_id is not None:
        document.operation_id_creator = operation_id
    return Litestar(
        route_handlers=routes,
        guards=list(guards),
        before_request=before_request,
        dependencies={
            **{name: _always(value) for name, value in values.items()},
            **{name: Provide(provider, sync_to_thread=False) for name, provider in (providers or {}).items()},
        },
        exception_handlers={
            Problem: answer_problem,
            InvalidValue: lambda request, error: answer_problem(request, invalid_problem(error)),
            HTTPException: answer_http_exception,
            Exception: answer_defect,
            **(refusals or {}),
        },
        openapi_config=document,
        logging_config=None,
        request_max_body_size=max_body_bytes,
        debug=False,
        pdb_on_exception=False,
    )


def name_of_handler(handler: HTTPRouteHandler, _method: Method, _path: list[Any]) -> str:
    """Name an OpenAPI operation after its handler function. Pass this as ``operation_id``."""
    return handler.handler_name


def _always(value: object) -> Provide:
    return Provide(lambda: value, sync_to_thread=False)
