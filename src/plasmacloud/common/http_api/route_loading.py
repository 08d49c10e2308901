"""Imports route modules from a table, so that a command loads only those that may serve its request."""

import importlib
from collections.abc import Iterator, Mapping

from litestar import Controller
from litestar.handlers import BaseRouteHandler, HTTPRouteHandler, WebsocketRouteHandler

Route = HTTPRouteHandler | WebsocketRouteHandler | type[Controller]
RouteTable = Mapping[str, tuple[str, ...]]
"""The collections that each module serves, such as ``vms`` for the paths below ``/v1/vms``."""


def load_routes(table: RouteTable, collection: str | None = None) -> Iterator[Route]:
    """Yield the routes of all modules, or of those that serve ``collection``. Each is imported at its turn."""
    for module, collections in table.items():
        if collection is None or collection in collections:
            yield from routes_in(module)


def routes_in(module: str) -> list[Route]:
    """Return the handlers and controllers that a module defines."""
    return [each for each in vars(importlib.import_module(module)).values() if _module_of(each) == module]


def _module_of(member: object) -> str:
    """Return the module that defines a route, or an empty string for any other object."""
    if isinstance(member, BaseRouteHandler):
        return member.fn.__module__
    return member.__module__ if isinstance(member, type) and Controller in member.__bases__ else ""
