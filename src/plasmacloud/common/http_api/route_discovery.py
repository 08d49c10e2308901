"""Finds the routes of packages, so that neither a server nor a command needs a list of their modules."""

import importlib
from collections.abc import Iterator
from pathlib import Path

from litestar import Controller
from litestar.handlers import BaseRouteHandler, HTTPRouteHandler, WebsocketRouteHandler

Route = HTTPRouteHandler | WebsocketRouteHandler | type[Controller]


def discover_routes(*packages: str, collection: str = "") -> Iterator[Route]:
    """Yield the handlers and controllers of all modules that use Litestar, and import each only when it is needed.

    The modules whose source mentions ``collection``, such as ``vms``, come first, so a command imports few others.
    """
    modules = []
    for position, package in enumerate(packages):
        root = Path(importlib.import_module(package).__path__[0])
        for file in root.rglob("[!_]*.py"):
            if "litestar" in (source := file.read_text(encoding="utf-8")):
                rank = f'"/v1/{collection}' not in source, position, not file.name.startswith(collection.rstrip("s"))
                modules.append((rank, ".".join((package, *file.relative_to(root).with_suffix("").parts))))
    for _, name in sorted(modules):
        yield from (each for each in vars(importlib.import_module(name)).values() if _module_of(each) == name)


def _module_of(member: object) -> str:
    """Return the module that defines a route, or an empty string for any other object."""
    if isinstance(member, BaseRouteHandler):
        return member.fn.__module__
    return member.__module__ if isinstance(member, type) and Controller in member.__bases__ else ""
