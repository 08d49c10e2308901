"""Serves API requests inside a command's own process, for a user who has access to the store.

That access is the authorisation, so neither an API server nor IAM is needed. The route's handler is called directly,
because building the whole application takes most of a second. Errors and cancellation therefore pass unchanged.
"""

import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, get_args
from urllib.parse import unquote

import msgspec
from litestar import Controller, Request, Response
from litestar.handlers import HTTPRouteHandler
from litestar.params import QueryParameter

from plasmacloud.base.problems import NOT_FOUND, Problem
from plasmacloud.base.validation import InvalidValue, convert
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import requirement_of, resource_of
from plasmacloud.common.http_api.problems import invalid_problem
from plasmacloud.common.http_api.route_loading import load_routes
from plasmacloud.common.tasks.changes import record_changes
from plasmacloud.identity.request_notes import current_notes, format_check, note_check
from plasmacloud.operations.api.follower import SCOPE_KEY, Follower
from plasmacloud.operations.api.local_audit import audited
from plasmacloud.operations.api.long_requests import IN_COMMAND
from plasmacloud.operations.api.route_table import OPERATIONS_ROUTES
from plasmacloud.vmc.api.change_history import record_request
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.api.route_table import VM_ROUTES
from plasmacloud.vmc.api.vm_actions import VmActions
from plasmacloud.vmc.api.waits import Waits

_ROUTES: Final = {**VM_ROUTES, **OPERATIONS_ROUTES, "plasmacloud.common.network_model.routes": ("topology",)}


class Upload(NamedTuple):
    """A request body that is streamed. ``size_bytes`` is 0 if it is unknown."""

    data: AsyncIterator[bytes]
    size_bytes: int


async def serve_request(
    client: Client,
    pools: PoolAccess,
    method: str,
    path: str,
    query: Mapping[str, object],
    body: object,
    follower: Follower | None = None,
) -> bytes:
    """Return the response as JSON, after recording a change in the audit log. Raises the handler's `PlasmaError`."""
    handler, in_path = find_route(method, path)
    scope: Any = {"type": "http", "state": {IN_COMMAND: True, SCOPE_KEY: follower}, "headers": []}
    if isinstance(body, Upload):
        scope |= {"state": {"upload": body.data}, "headers": [(b"content-length", b"%d" % body.size_bytes)]}
    provided: dict[str, Callable[[], object]] = {
        "self": lambda: None,  # The controllers only group routes.
        "client": lambda: client,
        "pools": lambda: pools,
        "scope": lambda: scope,
        "request": lambda: Request(scope),
        "orders": lambda: VmActions(client, Waits()),
        "backups": _backups,
    }
    parameters = inspect.signature(handler.fn).parameters
    arguments = {name: provided[name]() for name in parameters.keys() & provided.keys()}
    arguments |= {**in_path, **_converted(parameters, query, body)}
    async with contextlib.AsyncExitStack() as stack:
        if method != "GET":
            required = requirement_of(handler)
            check = (required.action, *resource_of(required.action, in_path.get("name", "")))
            await stack.enter_async_context(audited(client, format_check(*check), f"{method} {unquote(path)}"))
            if not required.any_project:  # Otherwise, only the handler knows the object.
                note_check(*check)
            stack.push_async_callback(record_changes, client, current_notes())  # It may fail after a change.
        result = await handler.fn(**arguments)
        if method != "GET" and not arguments.get("dry_run"):
            await record_request(client, current_notes(), handler, path, in_path)
    return msgspec.json.encode(result.content if isinstance(result, Response) else result)


def find_route(method: str, path: str) -> tuple[HTTPRouteHandler, dict[str, str]]:
    """Return the handler of a request, and its path parameters. Raises `Problem`."""
    segments = [unquote(each, errors="surrogateescape") for each in path.split("/") if each]
    for route in load_routes(_ROUTES, segments[1]):
        for pattern, handler in _handlers_of(route):
            if method in handler.http_methods and len(pattern) == len(segments):
                pairs = list(zip(pattern, segments, strict=True))
                if all(part == given or part.startswith("{") for part, given in pairs):
                    return handler, {part[1:].partition(":")[0]: given for part, given in pairs if part.startswith("{")}
    raise Problem(NOT_FOUND, f"there is no resource at {path}")


def _handlers_of(route: object, prefix: str = "") -> Iterator[tuple[list[str], HTTPRouteHandler]]:
    """Yield the handlers of a route or a controller, each with the segments of its path."""
    if isinstance(route, HTTPRouteHandler):
        yield from (([*filter(None, f"{prefix}/{path}".split("/"))], route) for path in route.paths)
    elif isinstance(route, type) and Controller in route.__bases__:
        for member in vars(route).values():
            yield from _handlers_of(member, vars(route).get("path", ""))


def _converted(
    parameters: Mapping[str, inspect.Parameter], query: Mapping[str, object], body: object
) -> dict[str, object]:
    """Return the query and the body as a handler's arguments. Raises `Problem`."""
    arguments = {}
    for name, parameter in parameters.items():
        extras = get_args(parameter.annotation)
        key = next((extra.name for extra in extras if isinstance(extra, QueryParameter)), None) or name
        if (value := body if name == "data" else query.get(key)) is not None:
            try:
                arguments[name] = convert(value, parameter.annotation, "" if name == "data" else key)
            except InvalidValue as error:
                raise invalid_problem(error) from None
    return arguments


def _backups() -> object:
    from plasmacloud.operations.api.backup_routes import Backups

    return Backups(None)
